// Mixing by differences: out[i] = sum_j weights[i, j] * (x[j] - x[i]).
//
// Tiles are those of tiled.hpp. The rows of a tile are copied before any result is written, so out
// may be x. Equal rows of the matrix have different results here, so each row has its own sum.

#pragma once

#include "pass.hpp"

namespace {

// Write the columns from .. from + n - 1 of row i, which M registers hold. y has all rows, `pitch`
// apart, and is read in whole registers.
template <int M, class T, class A>
TK_INLINE void difference_strip(const Pass<T, A>& p, T* to, const A* y, int64_t pitch, int64_t i,
                                int64_t from, int64_t n) {
    constexpr int64_t V = Wide<A>::size;
    typename Wide<A>::Vector own[M], total[M] = {};
    for (int v = 0; v < M; ++v) own[v] = load<A>(y + i * pitch + from + v * V, V);
    for (int64_t e = p.indptr[i]; e < p.indptr[i + 1]; ++e) {
        const A* const row = y + p.indices[e] * pitch + from;
        const A w = p.weights[e];
        for (int v = 0; v < M; ++v) total[v] = total[v] + w * (load<A>(row + v * V, V) - own[v]);
    }
    for (int v = 0; v < M - 1; ++v) store(to + from + v * V, total[v], V);
    store(to + from + (M - 1) * V, total[M - 1], n - (M - 1) * V);
}

// Write n columns of row i, which has its own entry and N others. Their addresses and weights stay in
// registers. Its own term is zero, or NaN where y is not finite, and so may be added first.
template <int N, class T, class A>
void difference_of_few(const Pass<T, A>& p, T* to, const A* y, int64_t pitch, int64_t i, int64_t n) {
    constexpr int64_t V = Wide<A>::size;
    const A* row[N];
    A w[N];
    for (int64_t j = 0, e = p.indptr[i]; j < N; ++j, ++e) {
        e += p.indices[e] == i;
        row[j] = y + p.indices[e] * pitch, w[j] = p.weights[e];
    }
    const auto total_at = [&](int64_t c) __attribute__((always_inline)) {
        const auto own = load<A>(y + i * pitch + c, V);
        auto total = own - own;
        for (int j = 0; j < N; ++j) total = total + w[j] * (load<A>(row[j] + c, V) - own);
        return total;
    };
    int64_t c = 0;
#pragma GCC unroll 2
    for (; c + V <= n; c += V) store(to + c, total_at(c), V);
    if (c < n) store(to + c, total_at(c), n - c);
}

// Write n columns of row i.
template <class T, class A>
void difference_row(const Pass<T, A>& p, T* to, const A* y, int64_t pitch, int64_t i, int64_t n) {
    constexpr int64_t V = Wide<A>::size;
    constexpr int M = 4;  // sums at a time, as a single one waits for each addition
    const int64_t *const first = p.indices + p.indptr[i], *const last = p.indices + p.indptr[i + 1];
    if (last - first <= 3 && std::count(first, last, i) == 1) {
        if (last - first == 2) return difference_of_few<1>(p, to, y, pitch, i, n);  // a pair
        if (last - first == 3) return difference_of_few<2>(p, to, y, pitch, i, n);  // a ring
    }
    int64_t from = 0;
    for (; from + M * V <= n; from += M * V) difference_strip<M>(p, to, y, pitch, i, from, M * V);
    for (; from + V <= n; from += V) difference_strip<1>(p, to, y, pitch, i, from, V);
    if (from < n) difference_strip<1>(p, to, y, pitch, i, from, n - from);
}

// Write n whole rows from the y of `Pass::step_row`.
template <class A>
void difference_rows(const Pass<A, A>& p, const A* y, const int64_t* rows, int64_t n) {
    for (const int64_t* i = rows; i < rows + n; ++i)
        difference_row(p, p.out + *i * p.out_stride, y, p.pitch(), *i, p.width);
}

// Write n whole rows without other neighbours: zeros, or NaN where x is not finite.
template <class A> void difference_alone(const Pass<A, A>& p, const int64_t* rows, int64_t n) {
    for (const int64_t* i = rows; i < rows + n; ++i) {
        const A* const own = p.input(*i);
        A* const to = p.out + *i * p.out_stride;
        const bool empty = p.indptr[*i] == p.indptr[*i + 1];
        for (int64_t c = 0; c < p.width; ++c) to[c] = empty ? 0 : own[c] - own[c];
    }
}

// Write all tiles.
template <class T, class A> void differences(const Pass<T, A>& p) {
    const Tiles tiles{.begins = p.parts(p.tile_rows), .width = p.width, .columns = p.tile_columns};
    const int64_t pitch = p.tile_columns + 64 / sizeof(A);  // an odd number of lines
    p.in_pieces(tiles.size(), [&](int64_t, int64_t first, int64_t last) {
        const Buffer<A> copies(p.tile_rows * pitch);
        for (int64_t number = first; number < last; ++number) {
            const Tile t = tiles.at(number, first, last);
            A* const y = copies.data - t.begin * pitch;
            for (int64_t i = t.begin; i < t.end; ++i) {
                if (i + AHEAD < t.end) p.fetch_inputs(i + AHEAD, t.from, t.n);
                widen(y + i * pitch, p.input(i) + t.from, t.n);
            }
            for (int64_t i = t.begin; i < t.end; ++i)
                difference_row(p, p.out + i * p.out_stride + t.from, y, pitch, i, t.n);
        }
    });
}

}  // namespace
