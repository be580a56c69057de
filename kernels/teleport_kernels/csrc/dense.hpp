// Mixing by a matrix whose diagonal blocks have most of their entries, as a product of matrices.
//
// Arithmetic takes the time here, not memory. Several rows are summed at once, so that a load of y
// serves all of them. Each sum still adds its neighbours in ascending order, without fused
// multiply-adds, and so has the bits of pass.hpp.
//
// A missing entry gets the weight zero. Its term can only change the sign of a zero, or make a NaN of
// a y that is not finite. So rows in which a sum is zero or NaN are summed again without these terms.

#pragma once

#include "pass.hpp"

namespace {

template <class T, class A> class Dense {
    using P = Pass<T, A>;
    using Vector = typename Wide<A>::Vector;
    // ROWS by M registers of sums are half of the processor's registers.
    static constexpr int ROWS = 4, M = TK_BYTES == 64 ? 4 : 2;
    static constexpr int64_t V = Wide<A>::size, STRIP = M * V;
    static constexpr int64_t COLUMNS = 1024 / sizeof(A);  // the most that a tile has

    // Tell whether a sum is zero or NaN, among the first n columns of a strip.
    template <int R> TK_INLINE static bool has_doubt(const Vector (&sums)[R][M], int64_t n) {
        Vector column;
        for (int lane = 0; lane < V; ++lane) column[lane] = A(lane);
        auto sure = Vector{} == 0;
        TK_UNROLL for (int v = 0; v < M; ++v) {
            auto of_all = sure;
            TK_UNROLL for (int r = 0; r < R; ++r) of_all &= (sums[r][v] < 0) | (sums[r][v] > 0);
            sure &= of_all | (column >= A(n - v * V));
        }
        auto all = sure[0];
        for (int lane = 1; lane < V; ++lane) all &= sure[lane];
        return !all;
    }

    // Write the rows i .. i + R - 1 of a tile, and fetch the inputs of these rows for the next one.
    // Not inline: among the variables of its caller, GCC keeps a sum in memory.
    template <int R>
    __attribute__((noinline)) static void sum(const P& p, const A* block, const A* y, const Tile& t,
                                              int64_t i) {
        const int64_t size = t.end - t.begin;
        const A* const weights = block + (i - t.begin) * size;
        const bool padded = p.indptr[i + R] - p.indptr[i] < R * size;
        const bool continued = t.from + t.n < p.width;
        for (int64_t c = 0; c < t.n; c += STRIP) {
            TK_UNROLL for (int r = 0; r < R; ++r) {
                P::template fetch<true>(p.result(i + r) + t.from + c, STRIP);
                if (continued) p.fetch_inputs(i + r, t.from + t.n + c, STRIP);
            }
            Vector s[R][M];
            TK_UNROLL for (int r = 0; r < R; ++r)
                TK_UNROLL for (int v = 0; v < M; ++v) s[r][v] = -Vector{};
            for (int64_t j = 0; j < size; ++j, y += STRIP) {
                Vector row[M];
                TK_UNROLL for (int v = 0; v < M; ++v) row[v] = load<A>(y + v * V, V);
                TK_UNROLL for (int r = 0; r < R; ++r) {
                    const A w = weights[r * size + j];
                    TK_UNROLL for (int v = 0; v < M; ++v) s[r][v] = s[r][v] + w * row[v];
                }
            }
            const int64_t n = t.n - c;
            alignas(64) T strips[R][STRIP];  // for a last strip that is not whole
            const auto to = [&](int r) { return n < STRIP ? strips[r] : p.result(i + r) + t.from + c; };
            TK_UNROLL for (int r = 0; r < R; ++r) {
                T* const row = to(r);
                TK_UNROLL for (int v = 0; v < M; ++v) store(row + v * V, s[r][v], V);
            }
            if (padded && has_doubt(s, n))
                for (int r = 0; r < R; ++r) {
                    const auto of = p.neighbours(i + r, STRIP);
                    P::template sum_strip<false, M / P::SUMS>(to(r), of, y - t.end * STRIP, STRIP);
                }
            for (int r = 0; n < STRIP && r < R; ++r)
                copy(p.result(i + r) + t.from + c, strips[r], n);
        }
    }

    // Tell whether the block of the rows begin .. end - 1 has all its entries.
    static bool is_full(const P& p, int64_t begin, int64_t end) {
        return p.indptr[end] - p.indptr[begin] == (end - begin) * (end - begin);
    }

    // Return the weights of a tile's block, (size, size). If entries are missing, they are zeros in
    // `block`, which is filled for the first of the block's tiles.
    static const A* block_of(const P& p, const Tile& t, A* block) {
        const int64_t size = t.end - t.begin;
        if (is_full(p, t.begin, t.end)) return p.weights + p.indptr[t.begin];
        if (t.continues) return block;
        std::fill(block, block + size * size, A{});
        for (int64_t i = t.begin; i < t.end; ++i)
            for (int64_t e = p.indptr[i]; e < p.indptr[i + 1]; ++e)
                block[(i - t.begin) * size + p.indices[e] - t.begin] = p.weights[e];
        return block;
    }

    // Mix a tile. y has its strips one after the other.
    static void mix(const P& p, A* y, A* padded, const Tile& t) {
        const int64_t size = t.end - t.begin, whole = t.n / STRIP * STRIP;
        alignas(64) A line[COLUMNS];
        for (int64_t b = 0; b < size; ++b) {
            const A* row = line;
            if (p.grad)
                p.local_step(line, t.begin + b, t.from, t.n);
            else
                row = wide(p.input(t.begin + b) + t.from, line, t.n);
            for (int64_t c = 0; c < whole; c += STRIP)
                std::memcpy(y + c * size + b * STRIP, row + c, STRIP * sizeof(A));
            if (whole == t.n) continue;
            A* const rest = y + whole * size + b * STRIP;
            std::fill(rest, rest + STRIP, A{});  // what is left there could be slow subnormals
            copy(rest, row + whole, t.n - whole);
        }
        const A* const block = block_of(p, t, padded);
        int64_t i = t.begin;
        for (; i + ROWS <= t.end; i += ROWS) sum<ROWS>(p, block, y, t, i);
        for (; i < t.end; ++i) sum<1>(p, block, y, t, i);
    }

  public:
    // Mix all tiles, block by block.
    static bool run(const P& p) {
        const int64_t rows = p.tile_rows;  // at least those of the largest block
        const int64_t room = std::clamp<int64_t>(CACHE / sizeof(A) / rows / 64 * 64, 64, COLUMNS);
        const int64_t columns = even(p.width, room, p.threads);
        const Tiles tiles{.begins = p.parts(0), .width = p.width, .columns = columns};
        int64_t padded_rows = 0;  // of the largest block that lacks entries
        for (const int64_t* b = p.blocks; b < p.blocks + p.n_blocks; ++b)
            if (!is_full(p, b[0], b[1])) padded_rows = std::max(padded_rows, b[1] - b[0]);
        p.in_pieces(tiles.size(), [&](int64_t, int64_t first, int64_t last) {
            const Buffer<A> y(rows * columns);
            const Buffer<A, Beside> padded(padded_rows * padded_rows);
            for (int64_t i = first; i < last; ++i)
                mix(p, y.data, padded.data, tiles.at(i, first, last));
        });
        return true;
    }
};

}  // namespace
