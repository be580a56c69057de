// Convolutions with a square kernel and stride 1, computed by their definition, and their derivatives
// by the input and by the weights. This needs no transforms, which suits layers with few channels.

#pragma once

#include "layer.hpp"
#include "scratch.hpp"

namespace teleport {

// Return the rows of an activation, with zeros left and right of each.
inline const Vector* padded(const Vector* x, int64_t rows, int64_t width, int64_t padding) {
    if (!padding) return x;
    const int64_t whole = width + 2 * padding;
    Vector* const copy = (Vector*)scratch<struct Padded>(rows * whole * sizeof(Vector));
    for (Vector* to = copy; to < copy + rows * whole; to += whole, x += width) {
        std::fill(to, to + padding, Vector{});
        std::copy(x, x + width, to + padding);
        std::fill(to + padding + width, to + whole, Vector{});
    }
    return copy;
}

// Prefetches a model's parameters and gradients in small portions. Among many models they lie in main
// memory, which is idle while a convolution computes.
struct Prefetch {
    static constexpr int64_t LINE = 16, PORTION = 20 * LINE;  // floats; LeNet's tiles fetch all of LeNet

    const float *row = nullptr, *grad = nullptr;
    int64_t size = 0, done = 0;

    void next() {
        for (const int64_t end = std::min(size, done + PORTION); done < end; done += LINE) {
            __builtin_prefetch(row + done, 0, 2);
            __builtin_prefetch(grad + done, 0, 2);
        }
    }
};

// y[o][p] = bias[o] + sum over inputs i and kernel places of w[o, i, ky, kx] x[i][p + (ky, kx)].
// Also the derivative by the input, which is a convolution with the kernel turned round: then the
// strides of w swap roles and `turn` is -1. x has its rows padded; rows above and below are skipped.
struct Convolution {
    int64_t inputs, height, padded;        // of x
    int64_t outputs, out_height, out_width;  // of y
    int64_t size, above;                   // kernel; padding on each side
    int64_t by_output, by_input, turn;     // strides of w

    // Write the weights of N outputs next to each other, for each input and place of the kernel.
    template <int N> [[gnu::optimize("no-tree-vectorize")]] void pack(const float* w, float* to) const {
        for (int64_t i = 0; i < inputs; ++i, w += by_input)
            for (int64_t k = 0; k < size * size; ++k, to += N)
                for (int n = 0; n < N; ++n) to[n] = w[n * by_output + turn * k];
    }

    // a: packed weights.
    template <int N, int P>
    WHOLE void tile(const Vector* x, const float* a, const float* bias, Vector* y, int64_t o, int64_t r,
              int64_t c) const {
        Vector s[N][P];
        UNROLLED for (int n = 0; n < N; ++n)
            for (int p = 0; p < P; ++p) s[n][p] = splat(bias ? bias[o + n] : 0.0f);
        const int64_t first = std::max<int64_t>(0, above - r);
        const int64_t last = std::min(size, height + above - r);
        const int64_t left = std::max<int64_t>(0, above - c - (P - 1));  // before it are only zeros
        const int64_t columns = std::min(size, padded - above - c) - left;
        const auto add = [&](auto columns) {
            const Vector* line = x + (r + first - above) * padded + c + left;
            const float* w = a + (first * size + left) * N;
            const int64_t lines = last - first;
            for (int64_t i = 0; i < inputs; ++i) {
                for (int64_t ky = 0; ky < lines; ++ky, line += padded, w += size * N)
                    _Pragma("GCC unroll 5") for (int64_t kx = 0; kx < columns; ++kx)
                        in_grid<N, P>(
                            [&](int n, int p) { s[n][p] += w[kx * N + n] * line[kx + p]; });
                line += (height - lines) * padded, w += (size - lines) * size * N;
            }
        };
        columns == 5 ? add(Size<5>()) : columns == 3 ? add(Size<3>()) : add(columns);
        const int64_t places = out_height * out_width;
        Vector* const to = y + o * places + r * out_width + c;
        in_grid<N, P>([&](int n, int p) { to[n * places + p] = s[n][p]; });
    }

    // A tile has few places and many filters: each value is loaded once for all of these.
    ONCE void run(const Vector* x, const float* w, const float* bias, Vector* y, Prefetch later = {}) const {
        constexpr int MANY = 4 * WIDE_TILE / TILE;
        float* const packed =
            (float*)scratch<struct Packed>(inputs * size * size * MANY * sizeof(float));
        in_tiles<MANY>(outputs, [&](int64_t o, auto many) {
            pack<many.value>(w + o * by_output, packed);
            in_tiles<TILE / 4>(out_width, [&](int64_t c, auto wide) {
                for (int64_t r = 0; r < out_height; ++r) {
                    later.next();
                    tile<many.value, wide.value>(x, packed, bias, y, o, r, c);
                }
            });
        });
    }
};

inline void direct_forward(const Layer& l, const Pass& p) {
    const int64_t K = l.size;
    const Convolution convolution{l.channels, l.height, l.width + 2 * l.padding, l.filters, l.out_height,
                                  l.out_width, K, l.padding, l.channels * K * K, K * K, 1};
    for (int64_t s = 0; s < p.slices; ++s) {
        const Vector* const x =
            padded(p.at(l.x) + s * l.inputs(), l.channels * l.height, l.width, l.padding);
        convolution.run(x, p.parameter(l.weight), p.parameter(l.bias), p.at(l.y) + s * l.outputs());
    }
}

// The gradient by the input of one slice.
inline void direct_input(const Layer& l, const float* w, const Vector* dy, Vector* dx) {
    const int64_t K = l.size, margin = K - 1 - l.padding;
    const Convolution turned{l.filters, l.out_height, l.out_width + 2 * margin, l.channels, l.height,
                             l.width, K, margin, K * K, l.channels * K * K, -1};
    turned.run(padded(dy, l.filters * l.out_height, l.out_width, margin), w + K * K - 1, nullptr, dx);
}

// The gradient by the weights of one slice.
WHOLE void direct_weights(const Layer& l, const Vector* x, const Vector* dy, float* dw, bool more) {
    const int64_t K = l.size, C = l.channels, H = l.height, W = l.width + 2 * l.padding;
    const int64_t places = l.out_height * l.out_width;
    const Vector* const in = padded(x, C * H, l.width, l.padding);
    const auto store = [&](float* to, Vector s) { *to = more ? *to + sum(s) : sum(s); };
    const auto strip = [&](auto wide) {  // kernel columns at once
        constexpr int N = wide.value;
        return [&](int64_t kx) {
            in_tiles<WIDE_TILE / N>(l.filters, [&](int64_t f, auto many) {
                constexpr int M = many.value;
                for (int64_t c = 0; c < C; ++c)
                    for (int64_t ky = 0; ky < K; ++ky) {
                        Vector s[M][N] = {};
                        const int64_t first = std::max<int64_t>(0, l.padding - ky);
                        const int64_t last = std::min(l.out_height, H + l.padding - ky);
                        for (int64_t r = first; r < last; ++r) {
                            const Vector* line = in + (c * H + r + ky - l.padding) * W + kx;
                            const Vector* d = dy + f * places + r * l.out_width;
                            for (const Vector* end = d + l.out_width; d < end; ++d, ++line) {
                                // No registers are left to keep the line's values for the next place.
                                if (N == 3) asm("" : "+r"(line));
                                in_grid<M, N>(
                                    [&](int m, int n) { s[m][n] += d[m * places] * line[n]; });
                            }
                        }
                        UNROLLED for (int m = 0; m < M; ++m)
                            for (int n = 0; n < N; ++n)
                                store(dw + (((f + m) * C + c) * K + ky) * K + kx + n, s[m][n]);
                    }
            });
        };
    };
    int64_t kx = 0;
    for (; kx + 5 <= K; kx += 5) strip(Size<5>())(kx);
    for (; kx + 3 <= K; kx += 3) strip(Size<3>())(kx);
    for (; kx < K; ++kx) strip(Size<1>())(kx);
}

inline void direct_backward(const Layer& l, const Pass& p) {
    for (int64_t s = 0; s < p.slices; ++s) {
        const Vector* const dy = p.at(l.dy) + s * l.outputs();
        direct_weights(l, p.at(l.x) + s * l.inputs(), dy, p.gradient(l.weight), p.more || l.again || s);
        if (l.dx != NONE) direct_input(l, p.parameter(l.weight), dy, p.at(l.dx) + s * l.inputs());
    }
}

}  // namespace teleport
