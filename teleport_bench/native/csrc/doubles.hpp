// Vector registers of float64, and the products of a few rows of a matrix with a few vectors.

#pragma once

#include "vector.hpp"

#include <algorithm>

namespace teleport {

typedef double Doubles __attribute__((vector_size(VECTOR_BYTES), may_alias));
typedef double UnalignedDoubles __attribute__((vector_size(VECTOR_BYTES), may_alias, aligned(8)));
typedef uint64_t DoubleBits __attribute__((vector_size(VECTOR_BYTES), may_alias));
constexpr int DOUBLES = VECTOR_BYTES / sizeof(double);

inline Doubles load(const double* from) { return *(const UnalignedDoubles*)from; }
inline void store(double* to, Doubles v) { *(UnalignedDoubles*)to = v; }

// The first n <= DOUBLES values at an address, and zeros.
inline Doubles load(const double* from, int64_t n) { return (Doubles)get((const float*)from, 2 * n); }

// Keep the compiler from loading a value again for each of its uses.
inline Doubles in_register(Doubles v) { return (Doubles)rounded((Vector)v); }

// Return the smallest multiple of DOUBLES that is at least n.
inline int64_t whole_registers(int64_t n) { return (n + DOUBLES - 1) / DOUBLES * DOUBLES; }

// Return the sum of the lanes of each register, by halving: first lane i + HALF is added to lane i.
template <int HALF = DOUBLES / 2> ALWAYS_INLINE Doubles sums_of(Doubles (&v)[DOUBLES]) {
    constexpr auto lanes = std::make_integer_sequence<int, V>();
    UNROLLED for (int i = 0; i < HALF; ++i) {
        const Vector a = (Vector)v[i], b = (Vector)v[i + HALF];
        v[i] = (Doubles)low<2 * HALF>(a, b, lanes) + (Doubles)high<2 * HALF>(a, b, lanes);
    }
    if constexpr (HALF > 1) return sums_of<HALF / 2>(v);
    return v[0];
}

// e^x for x <= 0, to about one unit in the last place. NaN stays NaN; below -708 it is zero.
//
// e^x = 2^n e^r with |r| <= log(2)/2, and Taylor's series of degree 13 has a remainder below 2^-57.
inline Doubles exponential(Doubles x) {
    constexpr double SHIFTER = 0x1.8p52;  // adding it rounds to an integer, in the lowest bits
    constexpr double LOG2_HIGH = 0x1.62e42feep-1, LOG2_LOW = 0x1.a39ef35793c76p-33;
    const Doubles shifted = x * 0x1.71547652b82fep0 + SHIFTER, n = shifted - SHIFTER;
    const Doubles r = (x - n * LOG2_HIGH) - n * LOG2_LOW;
    double factorial = 6227020800;  // of 13
    Doubles series = Doubles{} + 1 / factorial;
    UNROLLED for (int degree = 13; degree > 0; --degree) {
        factorial /= degree;
        series = series * r + 1 / factorial;
    }
    const Doubles power = (Doubles)(((DoubleBits)shifted + 1023) << 52);
    return x < -708.0 ? Doubles{} : series * power;
}

// 1 / (1 + e^-x)
inline Doubles logistic(Doubles x) {
    const Doubles e = exponential(x < 0 ? x : -x);
    return (x < 0 ? e : Doubles{} + 1) / (1 + e);
}

// Vectors that lie `pitch` values apart, each padded to whole registers.
struct Padded {
    double* values;
    int64_t pitch;

    double* operator[](int64_t m) const { return values + m * pitch; }
    Padded from(int64_t column) const { return {values + column, pitch}; }
};

// The products below take M vectors at once, so that a row is loaded once for all of them. A vector's
// result has the same bits for any M.

// products[m][r] <- the dot product of row r with x[m], for R <= DOUBLES rows of n values, and zeros
// in the rest of a register. x is padded with zeros.
template <int M, int R>
ALWAYS_INLINE void multiply_rows(const double* const* rows, Padded x, int64_t n, Padded products) {
    Doubles sums[M][DOUBLES] = {};
    const auto add = [&](int64_t at, int64_t count) __attribute__((always_inline)) {
        UNROLLED for (int r = 0; r < R; ++r) {
            const Doubles row = in_register(load(rows[r] + at, count));
            UNROLLED for (int m = 0; m < M; ++m) sums[m][r] += row * load(x[m] + at);
        }
    };
    int64_t at = 0;
    for (; at + DOUBLES <= n; at += DOUBLES) add(at, DOUBLES);
    if (at < n) add(at, n - at);
    UNROLLED for (int m = 0; m < M; ++m) store(products[m], sums_of(sums[m]));
}

// totals[m] <- totals[m] + the sum of factors[m][r] times row r, for n_rows rows of n values.
template <int M>
ALWAYS_INLINE void add_rows(const double* const* rows, int64_t n_rows, Padded factors, int64_t n,
                            Padded totals) {
    // Add N registers of columns, each of which has `count` values.
    const auto add = [&](int64_t at, auto wide, int64_t count) __attribute__((always_inline)) {
        constexpr int N = wide.value;
        Doubles parts[M][N];
        in_grid<M, N>([&](int m, int j) { parts[m][j] = load(totals[m] + at + j * DOUBLES); });
        for (int64_t r = 0; r < n_rows; ++r)
            UNROLLED for (int j = 0; j < N; ++j) {
                const Doubles row = in_register(load(rows[r] + at + j * DOUBLES, count));
                UNROLLED for (int m = 0; m < M; ++m) parts[m][j] += factors[m][r] * row;
            }
        in_grid<M, N>([&](int m, int j) { store(totals[m] + at + j * DOUBLES, parts[m][j]); });
    };
    constexpr int WIDEST = M == 1 ? 8 : TILE / 2;
    in_tiles<WIDEST>(n / DOUBLES, [&](int64_t j, auto wide) { add(j * DOUBLES, wide, DOUBLES); });
    if (const int64_t rest = n % DOUBLES) add(n - rest, Size<1>(), rest);
}

// Rows that `add_rows` should get at a time: the processor only prefetches along so many.
constexpr int64_t STREAMS = 16;

// total <- total + M^T x for a square matrix M of size n, whose rows are `pitch` values apart.
WHOLE void add_transposed_product(const double* matrix, int64_t pitch, const double* x, int64_t n,
                                  double* total) {
    for (int64_t first = 0; first < n; first += STREAMS) {
        const int64_t count = std::min(STREAMS, n - first);
        const double* rows[STREAMS];
        for (int64_t r = 0; r < count; ++r) rows[r] = matrix + (first + r) * pitch;
        add_rows<1>(rows, count, {const_cast<double*>(x) + first, 0}, n, {total, 0});
    }
}

}  // namespace teleport
