// The three products of a linear layer.
//
// A is (inputs, outputs), as the row has it. S slices of a batch, which lie after each other, are taken
// at once, so that each parameter is loaded once for all of them. With AVX2 and two slices, each
// product has tiles of 6 x 16 sums in registers: 12 multiplications for 8 loads.

#pragma once

#include "layer.hpp"

namespace teleport {

// y = x A + bias. clipped: its ReLU.
template <int S>
WHOLE void linear(const Layer& l, const float* A, const Vector* x, Vector* y, bool clipped) {
    constexpr int64_t NEAR = 64;  // inputs at a time: all tiles find them in the first-level cache
    const int64_t I = l.inputs(), O = l.outputs();
    const float* bias = A + I * O;
    for (int64_t first = 0, last; first < I; first = last) {
        last = I - first < 2 * NEAR ? I : first + NEAR;
        in_tiles<WIDE_TILE / S>(O, [=](int64_t o, auto tile) {
            constexpr int N = tile.value;
            Vector sum[N][S];
            const auto each = [&](auto body) { in_grid<N, S>(body); };
            if (first)
                each([&](int n, int s) { sum[n][s] = y[s * O + o + n]; });
            else
                each([&](int n, int s) { sum[n][s] = splat(bias[o + n]); });
            const float* a = A + first * O + o;
            _Pragma("GCC unroll 2") for (int64_t i = first; i < last; ++i, a += O)
                each([&](int n, int s) { sum[n][s] += a[n] * x[s * I + i]; });
            if (clipped && last == I) each([&](int n, int s) { sum[n][s] = positive(sum[n][s]); });
            each([&](int n, int s) { y[s * O + o + n] = sum[n][s]; });
        });
    }
}

// dx = dy A^T. clipped: the input, if dx also goes back through the ReLU that made it; else null.
template <int S>
WHOLE void linear_input(const Layer& l, const float* A, const Vector* dy, Vector* dx,
                       const Vector* clipped) {
    const int64_t I = l.inputs(), O = l.outputs();
    in_tiles<std::max(6, TILE / S)>(I, [=](int64_t i, auto tile) {
        constexpr int N = tile.value;
        Vector sum[N][S];
        const auto each = [&](auto body) { in_grid<N, S>(body); };
        each([&](int n, int s) { sum[n][s] = Vector{}; });
        const float* a = A + i * O;
        for (int64_t o = 0; o < O; ++o)
            each([&](int n, int s) { sum[n][s] += a[n * O + o] * dy[s * O + o]; });
        if (clipped)
            each([&](int n, int s) { sum[n][s] = passed(clipped[s * I + i + n], sum[n][s]); });
        each([&](int n, int s) { dx[s * I + i + n] = sum[n][s]; });
    });
}

// The gradient of A and of the bias. Here outputs are the lanes, and samples are summed over.
template <int S> struct LinearWeights {
    int64_t I, O;
    const Vector *x, *dy;
    float* dA;
    bool more;            // add to what is in dA
    const float *A, *lr;  // with a step size, dA gets A - lr gradient
    Vector* turned;       // memory for dy transposed: S V samples for each register of outputs

    // Compute `panels` times N registers of outputs from `first` on. The registers of a panel begin
    // `apart` outputs after each other, and have `count` outputs.
    template <int N, class Apart, class Count>
    WHOLE void columns(int64_t first, int64_t panels, Apart apart, Count count) const {
        const LinearWeights w = *this;  // a copy, which stores cannot change
        for (int64_t j = 0; j < panels * N; ++j)
            for (int s = 0; s < S; ++s) {
                const Vector* const from = w.dy + s * w.O + first + j * apart;
                Vector block[V];
                UNROLLED for (int n = 0; n < V; ++n) block[n] = n < count ? from[n] : Vector{};
                transpose(block);
                UNROLLED for (int n = 0; n < V; ++n) w.turned[(j * S + s) * V + n] = block[n];
            }
        const float lr = w.lr ? *w.lr : 0;
        const auto lines = [&](int64_t i, auto tall, auto input) {
            constexpr int R = tall.value;
            const auto each = [&](auto body) { in_grid<R, N>(body); };
            for (int64_t j = 0; j < panels * N; j += N) {
                Vector sum[R][N];
                each([&](int r, int n) { sum[r][n] = Vector{}; });
                const Vector* d = w.turned + j * S * V;
                _Pragma("GCC unroll 1") for (int s = 0; s < S; ++s)
                    for (int b = 0; b < V; ++b, ++d)
                        each([&](int r, int n) { sum[r][n] += input(s, r, b) * d[n * S * V]; });
                float* to = w.dA + i * w.O + first + j * apart;
                UNROLLED for (int r = 0; r < R; ++r, to += w.O) {
                    asm("" : "+r"(to));  // GCC would keep each line's address on the stack
                    if (w.more)
                        for (int n = 0; n < N; ++n) sum[r][n] += get(to + n * apart, count);
                    if (w.lr)
                        for (int n = 0; n < N; ++n)
                            sum[r][n] = get(w.A + (to - w.dA) + n * apart, count) -
                                        rounded(lr * sum[r][n]);
                    for (int n = 0; n < N; ++n) put(to + n * apart, sum[r][n], count);
                }
            }
        };
        in_tiles<WIDE_TILE / N>(w.I, [&](int64_t i, auto tall) {
            const float* const from = (const float*)(w.x + i);
            lines(i, tall, [&](int s, int r, int b) { return (from + s * w.I * V + b)[r * V]; });
        });
        lines(w.I, Size<1>(), [](int, int, int) { return 1.0f; });  // the bias
    }

    void run() const {
        constexpr int N = WIDE_TILE / 6;
        constexpr Size<V> whole;
        if (O < V) return columns<1>(0, 1, whole, O);
        // If outputs do not fill the last register, it overlaps the one before, in a panel of both.
        const int64_t rest = O % V, n = O / V - (rest != 0);
        if (n >= N) columns<N>(0, n / N, whole, whole);
        if (n % N >= 2) columns<2>(n / N * N * V, 1, whole, whole);
        if (n % 2) columns<1>((n - 1) * V, 1, whole, whole);
        if (rest) columns<2>(n * V, 1, rest, whole);
    }
};

template <int S>
inline void linear_weights(const Layer& l, const Vector* x, const Vector* dy, float* dA, bool more,
                           const float* A, const float* lr, Vector* spare) {
    LinearWeights<S>{l.inputs(), l.outputs(), x, dy, dA, more, A, lr, spare}.run();
}

}  // namespace teleport
