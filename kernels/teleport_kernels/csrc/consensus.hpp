// The mean row of every group of rows, and the squared distances to it.

#pragma once

#include <algorithm>
#include <vector>

#include "buffer.hpp"
#include "parallel.hpp"
#include "vectors.hpp"

namespace {

// Sum n values in place: add the second half to the first until one value is left.
template <class A> inline A halved(A* v, int64_t n) {
    while (n > 1) {
        const int64_t half = (n + 1) / 2;
        for (int64_t c = 0; c < n - half; ++c) v[c] = v[c] + v[c + half];
        n = half;
    }
    return v[0];
}

// Sums over the rows of some columns, in double and in the order of the rows.
template <class T, class A> class ColumnSums {
    using Doubles = Wide<double>::Vector;
    static constexpr int64_t V = Wide<A>::size;  // columns that are loaded at a time
    static constexpr int PARTS = V / Wide<double>::size;  // registers that hold them as doubles
    static constexpr int ROWS = 8;  // that are added while a sum is in a register

    // Load `count` <= V values as doubles.
    TK_INLINE static void load_doubles(Doubles (&to)[PARTS], const T* from, int64_t count) {
        typedef double All __attribute__((vector_size(V * sizeof(double))));
        const All all = __builtin_convertvector(load<A>(from, count), All);
        std::memcpy(to, &all, sizeof all);
    }

    // Add R rows, or their squared distances to `mean`, in `count` <= V columns from c on.
    template <bool distances, int R>
    TK_INLINE static void add(double* sums, const double* mean, const T* rows, int64_t stride,
                              int64_t c, int64_t count) {
        Doubles s[PARTS], m[PARTS], v[PARTS];
        // GCC would copy a whole array in halves of registers, on which the next load then waits.
        constexpr int64_t D = Wide<double>::size;
        TK_EACH(p, PARTS) s[p] = load<double>(sums + c + p * D, D);
        if (distances) TK_EACH(p, PARTS) m[p] = load<double>(mean + c + p * D, D);
        TK_EACH(r, R) {
            load_doubles(v, rows + r * stride + c, count);
            if (distances) TK_EACH(p, PARTS) v[p] = (v[p] - m[p]) * (v[p] - m[p]);
            TK_EACH(p, PARTS) s[p] = s[p] + v[p];
        }
        TK_EACH(p, PARTS) store(sums + c + p * D, s[p], D);
    }

  public:
    // Add `size` rows of n columns to `sums`, or their squared distances to `mean`. Both have room
    // for whole registers. end: the end of the last row of x.
    template <bool distances, int R = ROWS>
    static void add_rows(double* sums, const double* mean, const T* rows, int64_t stride,
                         int64_t size, int64_t n, const T* end) {
        for (; size >= R; size -= R, rows += R * stride) {
            int64_t c = 0;
            // A part of a register is slow to load, so it reads on into the next row if there is one.
            for (; c < n && rows + (R - 1) * stride + c + V <= end; c += V) {
                if (!distances) TK_EACH(r, R) __builtin_prefetch(rows + (R + r) * stride + c);
                add<distances, R>(sums, mean, rows, stride, c, V);
            }
            for (; c < n; c += V) add<distances, R>(sums, mean, rows, stride, c, std::min(V, n - c));
        }
        if constexpr (R > 1) add_rows<distances, 1>(sums, mean, rows, stride, size, n, end);
    }
};

// Compute what `consensus` of reference.py defines. Values and squared distances are summed over
// the rows of each column in double. The distances are then summed over the columns of a block and
// over the blocks, both by `halved`. A tile is a whole number of blocks.
template <class T, class A>
void consensus(int64_t groups, int64_t width, const int64_t* starts, const T* x, int64_t stride,
               A* mean, A* distance, int64_t block, int64_t tile, int threads, teleport::Run how) {
    const int64_t tiles = (width + tile - 1) / tile, blocks = (width + block - 1) / block;
    std::vector<A> partial(groups * blocks);
    const T* const end_of_x = x + (starts[groups] - 1) * stride + width;
    const auto range = [&](int64_t, int64_t begin, int64_t end) {
        const Buffer<double> sums(2 * tile);
        const Buffer<A, Beside> squares(tile);
        double *const m = sums.data, *const total = sums.data + tile;
        for (int64_t item = begin; item < end; ++item) {
            const int64_t g = item / tiles, from = item % tiles * tile;
            const int64_t size = starts[g + 1] - starts[g], n = std::min(tile, width - from);
            const T* const rows = x + starts[g] * stride + from;
            std::fill(m, m + tile, -0.0);  // -0 + v is v, also for v = -0
            ColumnSums<T, A>::template add_rows<false>(m, nullptr, rows, stride, size, n, end_of_x);
            for (int64_t c = 0; c < n; ++c) m[c] = m[c] / double(size);
            std::copy(m, m + n, mean + g * width + from);
            std::fill(total, total + tile, 0.0);
            ColumnSums<T, A>::template add_rows<true>(total, m, rows, stride, size, n, end_of_x);
            A* const s = squares.data;
            std::memset(s, 0, tile * sizeof(A));  // also beyond the last column
            std::copy(total, total + n, s);
            for (int64_t c = 0; c < n; c += block)
                partial[g * blocks + (from + c) / block] = halved(s + c, block);
        }
    };
    teleport::in_pieces(how, threads, groups * tiles, range);
    for (int64_t g = 0; g < groups; ++g) distance[g] = halved(&partial[g * blocks], blocks);
}

}  // namespace
