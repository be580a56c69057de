// Mixing on large graphs in which any row may be needed at any time, such as expanders.
//
// The y of all rows must be in the cache, so a tile has only four lines of memory of each row. There
// are two tiles: with the sum of a row, the same row of the next tile is read, so that arithmetic and
// memory work at the same time. Sums read whole lines of y, wherever the rows of x and out begin. Their
// results are shifted to the lines of out, and the part of a line that is left waits for the next tile.

#pragma once

#include "pass.hpp"

namespace {

// The tiles of one thread. Y, the type of y, is A after a step, and else T.
template <class Y, class T, class A> class Narrow {
    using P = Pass<T, A>;
    // Measured: half and twice as many columns are slower, from 512 to 4,096 rows.
    static constexpr int64_t COLUMNS = 256 / sizeof(Y), V = P::V, LINE = P::LINE;
    static constexpr int M = std::min<int>(COLUMNS / V, 8 / P::SUMS);  // registers of a strip
    static constexpr int64_t AHEAD = 12;  // rows between the one at work and the prefetched one

    const P p;
    Y *y, *next;  // (rows, COLUMNS) each
    T* left;      // (rows, LINE): the last results of the tile before

    Narrow(const P& p, int64_t rows) : p(p) {
        y = (Y*)scratch(rows * (2 * COLUMNS * sizeof(Y) + LINE * sizeof(T)));
        next = y + rows * COLUMNS;
        left = (T*)(next + rows * COLUMNS);
    }

    TK_INLINE static Words words(const T* from) {
        Words values;
        std::memcpy(&values, from, TK_BYTES);
        return values;
    }

    TK_INLINE T* result(int64_t i, const Tile& t) const { return p.result(i) + t.from; }

    // Get y of row b of a tile.
    TK_INLINE void read(Y* to, int64_t b, const Tile& t) const {
        if (b + AHEAD < t.end) p.fetch_inputs(b + AHEAD, t.from, t.n);
        to += (b - t.begin) * COLUMNS;
        if (p.grad || t.n < COLUMNS) return p.get(to, b, t.from, t.n);
        const T* const from = p.input(b) + t.from;
        for (int64_t c = 0; c < COLUMNS; c += V) *(Words*)(to + c) = words(from + c);
    }

    // Write the results of row i, before which lies a line of those of the tile before.
    TK_INLINE void write(const T* sums, int64_t i, const Tile& t, bool continued) const {
        T* const row = result(i, t);
        const int64_t line = P::line_of(row, 0);
        if (!t.continues || !continued) {
            const int64_t from = t.continues ? line : 0, to = continued ? line + COLUMNS : t.n;
            return stream(row + from, sums + from, to - from);
        }
        for (int64_t c = 0; c < COLUMNS; c += V)
            TK_STREAM((Words*)(row + line + c), words(sums + line + c));
    }

    // Mix a tile, and read the one after it if that has the same rows.
    void mix(const Tile& t, const Tile& after) {
        if (!t.continues)
            for (int64_t b = t.begin; b < t.end; ++b) read(y, b, t);
        // A row is written after the sum of the next: a shifted load has to wait for recent stores.
        alignas(64) T lines[2][LINE + COLUMNS];
        for (int64_t i = t.begin; i < t.end; ++i) {
            // This tile does not write that line, but its stores wait until the page is known.
            if (i + AHEAD < t.end) __builtin_prefetch(result(i + AHEAD, t) + COLUMNS + LINE, 0, 0);
            T *const sums = lines[i % 2] + LINE, *const rest = left + (i - t.begin) * LINE;
            std::memcpy(sums - LINE, rest, LINE * sizeof(T));
            const typename P::Neighbours of{p.indptr[i], p.indptr[i + 1], p.indices, p.weights,
                                            COLUMNS};
            for (int64_t c = 0; c < COLUMNS; c += M * V)
                P::template sum_strip<false, M>(sums + c, of, y - t.begin * COLUMNS + c, M * V);
            std::memcpy(rest, sums + COLUMNS - LINE, LINE * sizeof(T));
            if (i > t.begin) write(lines[1 - i % 2] + LINE, i - 1, t, after.continues);
            if (after.continues) read(next, i, after);
        }
        write(lines[1 - t.end % 2] + LINE, t.end - 1, t, after.continues);
        std::swap(y, next);
    }

  public:
    // Mix all tiles, with results past the cache. rows: the most that a part has.
    static void run(const P& p, int64_t rows, int threads, teleport::Run how) {
        const Tiles tiles{p.parts(rows), p.width, COLUMNS};
        // One range for each thread, since nothing is summed while its first tile is read.
        teleport::in_pieces(how, threads, threads, [&](int64_t, int64_t from, int64_t to) {
            const int64_t first = tiles.size() * from / threads, last = tiles.size() * to / threads;
            Narrow narrow(p, rows);
            for (int64_t i = first; i < last; ++i)
                narrow.mix(tiles.at(i, first, last), tiles.at(i + 1, first, last));
            TK_STREAMED();
        });
    }
};

}  // namespace
