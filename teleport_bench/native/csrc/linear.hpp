// The three products of a linear layer.
//
// A is (inputs, outputs), as the row has it. S slices of a batch, which lie after each other, are taken
// at once, so that each parameter is loaded once for all of them.

#pragma once

#include "layer.hpp"

namespace teleport {

template <int S> ONCE void linear(const Layer& l, const float* A, const Vector* x, Vector* y) {
    const int64_t I = l.inputs(), O = l.outputs();
    const float* bias = A + I * O;
    in_tiles<WIDE_TILE / S>(O, [&](int64_t o, auto tile) {
        constexpr int N = tile.value;
        Vector sum[N][S];
        UNROLLED for (int n = 0; n < N; ++n)
            for (int s = 0; s < S; ++s) sum[n][s] = splat(bias[o + n]);
        const float* a = A + o;
        for (int64_t i = 0; i < I; ++i, a += O) {
            Vector v[S];
            for (int s = 0; s < S; ++s) v[s] = x[s * I + i];
            UNROLLED for (int n = 0; n < N; ++n)
                for (int s = 0; s < S; ++s) sum[n][s] += a[n] * v[s];
        }
        UNROLLED for (int n = 0; n < N; ++n)
            for (int s = 0; s < S; ++s) y[s * O + o + n] = sum[n][s];
    });
}

template <int S>
ONCE void linear_input(const Layer& l, const float* A, const Vector* dy, Vector* dx) {
    const int64_t I = l.inputs(), O = l.outputs();
    in_tiles<TILE / S>(I, [&](int64_t i, auto tile) {
        constexpr int N = tile.value;
        Vector sum[N][S] = {};
        const float* a = A + i * O;
        for (int64_t o = 0; o < O; ++o) {
            Vector v[S];
            for (int s = 0; s < S; ++s) v[s] = dy[s * O + o];
            UNROLLED for (int n = 0; n < N; ++n)
                for (int s = 0; s < S; ++s) sum[n][s] += a[n * O + o] * v[s];
        }
        UNROLLED for (int n = 0; n < N; ++n)
            for (int s = 0; s < S; ++s) dx[s * I + i + n] = sum[n][s];
    });
}

// The gradient of A. Here outputs are the lanes, and samples are summed over: `turned` holds dy
// transposed, (S V, outputs).
template <int S>
ONCE void linear_weights(const Layer& l, const Vector* x, const Vector* dy, float* dA, bool more,
                         Vector* turned) {
    const int64_t I = l.inputs(), O = l.outputs(), columns = (O + V - 1) / V;
    for (int s = 0; s < S; ++s)
        for (int64_t j = 0; j < columns; ++j) {
            Vector block[V];
            for (int64_t n = 0; n < V; ++n)
                block[n] = j * V + n < O ? dy[s * O + j * V + n] : Vector{};
            transpose(block);
            for (int64_t n = 0; n < V; ++n) turned[(s * V + n) * columns + j] = block[n];
        }
    const float* const samples = (const float*)x;
    const int64_t rest = O - (columns - 1) * V;  // values of the last column
    const auto store = [](float* to, Vector s, int64_t n, bool old) {
        put(to, old ? s + get(to, n) : s, n);
    };
    const auto product = [&](auto old) {
        in_tiles<4>(columns, [&](int64_t j, auto wide) {
            constexpr int N = wide.value;
            const int64_t last = j + N == columns ? rest : V;
            in_tiles<WIDE_TILE / N>(I, [&](int64_t i, auto tall) {
                constexpr int R = tall.value;
                Vector sum[R][N] = {};
                const Vector* d = turned + j;
                for (int s = 0; s < S; ++s) {
                    const float* const from = samples + (s * I + i) * V;
                    for (int64_t b = 0; b < V; ++b, d += columns)
                        UNROLLED for (int r = 0; r < R; ++r)
                            for (int n = 0; n < N; ++n) sum[r][n] += from[r * V + b] * d[n];
                }
                float* to = dA + i * O + j * V;
                UNROLLED for (int r = 0; r < R; ++r, to += O) {
                    for (int n = 0; n < N - 1; ++n) store(to + n * V, sum[r][n], V, old);
                    store(to + (N - 1) * V, sum[r][N - 1], last, old);
                }
            });
        });
    };
    more ? product(std::true_type()) : product(std::false_type());
    for (int64_t j = 0; j < columns; ++j) {
        Vector s = turned[j];
        for (int64_t b = 1; b < S * V; ++b) s += turned[b * columns + j];
        store(dA + I * O + j * V, s, j + 1 < columns ? V : rest, more);
    }
}

}  // namespace teleport
