// The mean row of every group of rows, and the squared distances to it.

#pragma once

#include <algorithm>
#include <vector>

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

// Compute what `consensus` of reference.py defines. Values and squared distances are summed over
// the rows of each column in double. The distances are then summed over the columns of a block and
// over the blocks, both by `halved`. A tile is a whole number of blocks.
template <class T, class A>
void consensus(int64_t groups, int64_t width, const int64_t* starts, const T* x, int64_t stride,
               A* mean, A* distance, int64_t block, int64_t tile, int threads, teleport::Run how) {
    const int64_t tiles = (width + tile - 1) / tile, blocks = (width + block - 1) / block;
    std::vector<A> partial(groups * blocks);
    const auto range = [&](int64_t, int64_t begin, int64_t end) {
        std::vector<A> squares(tile), spare(tile);
        std::vector<double> column_means(tile), column_squares(tile);
        for (int64_t item = begin; item < end; ++item) {
            const int64_t g = item / tiles, t = item % tiles;
            const int64_t first = starts[g], last = starts[g + 1];
            const int64_t from = t * tile, n = width - from < tile ? width - from : tile;
            double* __restrict m = column_means.data();
            double* __restrict total = column_squares.data();
            std::fill(m, m + n, -0.0);  // -0 + v is v, also for v = -0
            for (int64_t i = first; i < last; ++i) {
                const A* __restrict r = wide(x + i * stride + from, spare.data(), n);
                for (int64_t c = 0; c < n; ++c) m[c] = m[c] + r[c];
            }
            const double size = double(last - first);
            for (int64_t c = 0; c < n; ++c) m[c] = m[c] / size;
            std::copy(m, m + n, mean + g * width + from);
            std::fill(total, total + n, 0.0);
            for (int64_t i = first; i < last; ++i) {
                const A* __restrict r = wide(x + i * stride + from, spare.data(), n);
                for (int64_t c = 0; c < n; ++c) {
                    const double d = r[c] - m[c];
                    total[c] = total[c] + d * d;
                }
            }
            A* const s = squares.data();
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
