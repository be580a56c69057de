// Matrices that are stored in the order in which their products read them.
//
// A matrix is cut into *panels* of two registers' width, and a panel is stored row after row. So a
// product only reads consecutive memory, and the compiler knows all distances.

#pragma once

#include "vector.hpp"

#include <algorithm>

namespace teleport {

constexpr int PANEL = 2;  // registers

inline int64_t divided_up(int64_t n, int64_t divisor) { return (n + divisor - 1) / divisor; }

struct Matrix {
    Vector* data;
    int64_t rows;  // of a panel in memory; a product may use fewer

    // Return the n-th register of a row.
    Vector* at(int64_t row, uint64_t n) const {
        return data + (n / PANEL * rows + row) * PANEL + n % PANEL;
    }
    Matrix from(int64_t row) const { return {at(row, 0), rows}; }
};

// Several matrices of one shape.
struct Matrices {
    Matrix first;
    int64_t pitch;  // registers from one matrix to the next

    Matrix operator[](int64_t i) const { return {first.data + i * pitch, first.rows}; }
    Matrices from(int64_t row) const { return {first.from(row), pitch}; }

    // An odd number of panel rows keeps the matrices in different sets of the cache.
    static int64_t pitch_of(int64_t rows, int64_t registers) {
        return (rows * divided_up(registers, PANEL) | 1) * PANEL;
    }
};

// c = a b, or a^T b. Each sum takes its terms in order, so the tiles do not affect the result.
template <bool Transposed> struct Product {
    Matrix c, a, b;
    int64_t rows, terms, registers;  // c has `rows` rows of so many registers
    bool more;                       // add to what is in c

    template <int R, int N> WHOLE void tile(int64_t row, int64_t n) const {
        constexpr int WIDTH = PANEL * V;
        Vector* const to = c.at(row, n);
        const Vector* right = b.at(0, n);
        Vector sum[R][N];
        const auto each = [&](auto body) { in_grid<R, N>(body); };
        if (more)
            each([&](int r, int j) { sum[r][j] = to[r * PANEL + j]; });
        else
            each([&](int r, int j) { sum[r][j] = Vector{}; });
        if constexpr (Transposed) {
            const float* left = (const float*)a.at(0, row / WIDTH * PANEL) + row % WIDTH;
            _Pragma("GCC unroll 2") for (int64_t k = terms; k; --k, left += WIDTH, right += PANEL)
                each([&](int r, int j) { sum[r][j] += left[r] * right[j]; });
        } else {
            const float* panel = (const float*)a.at(row, 0);
            for (int64_t rest = terms; rest > 0; rest -= WIDTH, panel += a.rows * WIDTH) {
                const float* const end = panel + std::min<int64_t>(WIDTH, rest);
                for (const float* left = panel; left < end; ++left, right += PANEL)
                    each([&](int r, int j) { sum[r][j] += left[r * WIDTH] * right[j]; });
            }
        }
        each([&](int r, int j) { to[r * PANEL + j] = sum[r][j]; });
    }

    // Tiles of two heights cover the usual numbers of rows, such as 16 = 6 + 6 + 4.
    template <int N> void column(int64_t row, int64_t end, int64_t n) const {
        constexpr int TALL = WIDE_TILE / PANEL, LOW = TILE / N;
        for (; N == PANEL && end - row >= TALL && end - row != 2 * LOW; row += TALL)
            tile<TALL, PANEL>(row, n);
        in_tiles<LOW>(end, [&](int64_t r, auto tall) { tile<tall.value, N>(r, n); }, row);
    }

    ONCE void run() const {
        const int64_t at_once = Transposed ? PANEL * V : rows;  // a tile stays in one panel of a
        in_tiles<PANEL>(registers, [&](int64_t n, auto wide) {
            for (int64_t row = 0; row < rows; row += at_once)
                column<wide.value>(row, std::min(rows, row + at_once), n);
        });
    }
};

// Transpose `rows` rows of `registers` registers. Zeros fill the last register of each new row.
WHOLE void transpose(Matrix from, int64_t rows, int64_t registers, Matrix to) {
    for (int64_t row = 0; row < rows; row += V)
        for (int64_t n = 0; n < registers; ++n) {
            const Vector* const source = from.at(row, n);
            Vector block[V];
            if (row + V <= rows)
                UNROLLED for (int i = 0; i < V; ++i) block[i] = source[i * PANEL];
            else
                UNROLLED for (int i = 0; i < V; ++i)
                    block[i] = row + i < rows ? source[i * PANEL] : Vector{};
            transpose(block);
            Vector* const target = to.at(n * V, row / V);
            UNROLLED for (int i = 0; i < V; ++i) target[i * PANEL] = block[i];
        }
}

}  // namespace teleport
