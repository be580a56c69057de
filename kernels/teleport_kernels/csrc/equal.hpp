// Mixing where all results are equal, as on the complete graph: one sum, which every row gets.
//
// Only the sum has to stay in the cache, so tiles are wide. The loop that adds some rows of a tile
// also writes their results of the tile before, so that memory is read and written at the same time.

#pragma once

#include "pass.hpp"

namespace {

template <bool steps, class T, class A> class Equal {
    using P = Pass<T, A>;
    using Vector = typename Wide<A>::Vector;
    static constexpr int ROWS = steps ? 2 : 4;  // that are added at a time
    static constexpr int64_t COLUMNS = 4096;    // the most that a tile has
    static constexpr int64_t V = Wide<A>::size, LINE = P::LINE;

    // Add the rows b .. b + R - 1 of a tile to its total, and give them the sum of the tile before.
    template <int R>
    static void add(const P& p, int64_t b, const Tile& t, A* total, const Tile& before, const T* sum) {
        typename P::Step rows[R];
        T* results[R];
        A w[R];
        TK_UNROLL for (int r = 0; r < R; ++r) {
            if (steps) rows[r] = p.step_of(b + r, t.from);
            rows[r].x = p.input(b + r) + t.from;
            results[r] = p.result(b + r) + before.from, w[r] = p.weights[b + r];
        }
        // The loop leaves a line or more, since a part of a register is slow to read and write.
        const auto in_loop = [](int64_t n) { return std::max<int64_t>(n / LINE - 1, 0) * LINE; };
        const int64_t read = in_loop(t.n), written = in_loop(before.n);
        // Near the end of a tile, prefetch where the next rows usually lie.
        const int64_t next_input = R * p.x_stride - t.n, next_result = R * p.out_stride - before.n;
        for (int64_t c = 0; c < std::max(read, written); c += LINE) {
            if (c < read) {
                const int64_t ahead = c + FURTHER + (c + FURTHER < t.n ? 0 : next_input);
                TK_UNROLL for (int r = 0; r < R; ++r)
                    steps ? rows[r].fetch(ahead) : fetch_lines(rows[r].x + ahead, LINE);
                TK_UNROLL for (int64_t v = c; v < c + LINE; v += V) {
                    Vector s = load<A>(total + v, V);
                    TK_UNROLL for (int r = 0; r < R; ++r)
                        s = s + w[r] * (steps ? rows[r].taken(v, V) : load<A>(rows[r].x + v, V));
                    store(total + v, s, V);
                }
            }
            if (c < written) {
                const int64_t ahead = c + FURTHER + (c + FURTHER < before.n ? 0 : next_result);
                TK_UNROLL for (int r = 0; r < R; ++r) {
                    fetch_lines<true>(results[r] + ahead, LINE);
                    copy(results[r] + c, sum + c, LINE);
                }
            }
        }
        alignas(64) A rest[R][2 * LINE] = {};
        for (int r = 0; r < R && t.n; ++r) p.local_step(rest[r], b + r, t.from + read, t.n - read);
        for (int r = 0; r < R; ++r)
            for (int64_t c = read; c < t.n; c += V)
                store(total + c, load<A>(total + c, V) + w[r] * load<A>(rest[r] + c - read, V), V);
        for (int r = 0; r < R && written < before.n; ++r)
            copy(results[r] + written, sum + written, before.n - written);
    }

  public:
    // Mix all tiles. The first row of the matrix has all its entries.
    static void run(const P& p) {
        const int64_t threads = p.threads, columns = even(p.width, COLUMNS, threads);
        const Tiles tiles{.begins = {0, p.k}, .width = p.width, .columns = columns};
        p.in_pieces(threads, [&](int64_t, int64_t from, int64_t to) {
            const int64_t first = tiles.size() * from / threads, last = tiles.size() * to / threads;
            const Buffer<A> totals(columns);
            const Buffer<T, Beside> sums(columns);
            A* const total = totals.data;
            T* const sum = sums.data;
            Tile before{};
            for (int64_t i = first; i <= last; ++i) {  // the last tile is empty
                const Tile t = tiles.at(i, first, last);
                for (int64_t c = 0; c < t.n; c += V) store(total + c, -Vector{}, V);
                int64_t b = 0;
                for (; b + ROWS <= p.k; b += ROWS) add<ROWS>(p, b, t, total, before, sum);
                for (; b < p.k; ++b) add<1>(p, b, t, total, before, sum);
                for (int64_t c = 0; c < t.n; c += V) store(sum + c, load<A>(total + c, V), V);
                before = t;
            }
        });
    }
};

template <class T, class A> bool run_all_equal(const Pass<T, A>& p) {
    p.grad ? Equal<true, T, A>::run(p) : Equal<false, T, A>::run(p);
    return true;
}

}  // namespace
