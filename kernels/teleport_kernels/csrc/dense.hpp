// Mixing by a matrix whose diagonal blocks have all their entries, which is a product of matrices.
//
// Arithmetic takes the time here, not memory. Several rows are summed at once, so that a load of y
// serves all of them. Each sum still adds its neighbours in ascending order, without fused
// multiply-adds, and so has the bits of pass.hpp.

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

    // Write the rows i .. i + R - 1 of a tile, and fetch the inputs of these rows for the next one.
    // Not inline: among the variables of its caller, GCC keeps a sum in memory.
    template <int R>
    __attribute__((noinline)) static void sum(const P& p, const A* y, const Tile& t, int64_t i) {
        const int64_t size = t.end - t.begin;
        const A* const weights = p.weights + p.indptr[i];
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
            TK_UNROLL for (int r = 0; r < R; ++r) {
                T* const to = n < STRIP ? strips[r] : p.result(i + r) + t.from + c;
                TK_UNROLL for (int v = 0; v < M; ++v) store(to + v * V, s[r][v], V);
            }
            for (int r = 0; n < STRIP && r < R; ++r)
                copy(p.result(i + r) + t.from + c, strips[r], n);
        }
    }

    // Mix a tile. y has its strips one after the other.
    static void mix(const P& p, A* y, const Tile& t) {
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
        int64_t i = t.begin;
        for (; i + ROWS <= t.end; i += ROWS) sum<ROWS>(p, y, t, i);
        for (; i < t.end; ++i) sum<1>(p, y, t, i);
    }

  public:
    // Tell whether all blocks have all their entries, and on average enough rows to gain from this.
    static bool suits(const P& p) {
        int64_t entries = 0;
        for (int64_t b = 0; b < p.n_blocks; ++b)
            entries += (p.blocks[b + 1] - p.blocks[b]) * (p.blocks[b + 1] - p.blocks[b]);
        return p.indptr[p.k] == entries && entries >= 2 * ROWS * p.k;
    }

    // Mix all tiles, block by block. rows: the most that a block has.
    static void run(const P& p, int64_t rows, int threads, teleport::Run how) {
        const int64_t room = std::clamp<int64_t>(CACHE / sizeof(A) / rows / 64 * 64, 64, COLUMNS);
        const Tiles tiles{p.parts(0), p.width, even(p.width, room, threads)};
        teleport::in_pieces(how, threads, tiles.size(), [&](int64_t, int64_t first, int64_t last) {
            A* const y = (A*)scratch(rows * tiles.columns * sizeof(A));
            for (int64_t i = first; i < last; ++i) mix(p, y, tiles.at(i, first, last));
        });
    }
};

}  // namespace
