// Winograd's convolution with stride 1: a tile of M x M outputs of a K x K kernel takes N^2 products
// for N = M + K - 1, instead of M^2 K^2. For an input tile x and a kernel w,
//
//     y = A^T [(G w G^T) * (B x B^T)] A        where * multiplies element by element.
//
// See Lavin and Gray 2016, "Fast algorithms for convolutional neural networks".

#pragma once

#include "products.hpp"

namespace teleport {

// A matrix with a row for each of N points: 0, then pairs p and -p, and infinity. The two rows of a
// pair only differ in the signs of their odd columns, which saves half of the work.
template <int N, int C> struct Transform {
    static constexpr int POINTS = N, COLUMNS = C;
    float at[N][C];
};

// The points are exact in binary, and near 1 in size, which keeps rounding errors small.
constexpr double point(int n, int i) {
    const double size = n == 4 ? 1 : n == 6 ? (i < 3 ? 0.625 : 1.5) : i < 3 ? 0.5 : i < 5 ? 1 : 2;
    return i == 0 ? 0 : i % 2 ? size : -size;
}

// A, whose rows evaluate a polynomial at the points, or G, whose rows also have Lagrange's divisors.
template <int N, int C> constexpr Transform<N, C> powers(bool divided) {
    Transform<N, C> matrix{};
    for (int i = 0; i < N - 1; ++i) {
        double entry = 1;
        for (int j = 0; divided && j < N - 1; ++j)
            if (j != i) entry /= point(N, i) - point(N, j);
        for (int c = 0; c < C; ++c, entry *= point(N, i)) matrix.at[i][c] = float(entry);
    }
    matrix.at[N - 1][C - 1] = 1;
    return matrix;
}

// B, whose row has the coefficients of the polynomial that is zero at all other finite points.
template <int N> constexpr Transform<N, N> polynomials() {
    Transform<N, N> matrix{};
    for (int i = 0; i < N; ++i) {
        double row[N] = {1};
        for (int j = 0; j < N - 1; ++j)
            for (int c = N - 1; j != i && c >= 0; --c)
                row[c] = (c ? row[c - 1] : 0) - point(N, j) * row[c];
        for (int c = 0; c < N; ++c) matrix.at[i][c] = float(row[c]);
    }
    return matrix;
}

// Return the sum of factor(i) value(i), for factors that the compiler knows. Zeros cost nothing, and
// ones come first, so that every other factor is fused with an addition.
template <int N, class Factor, class Value> ALWAYS_INLINE Vector combination(Factor factor, Value value) {
    Vector total = {};
    int terms = 0;
    UNROLLED for (int i = 0; i < N; ++i)
        if (factor(i) == 1) total = terms++ ? total + value(i) : value(i);
    UNROLLED for (int i = 0; i < N; ++i)
        if (factor(i) != 0 && factor(i) != 1)
            total = terms++ ? total + factor(i) * value(i) : factor(i) * value(i);
    return total;
}

// Calls out(i, the i-th entry of T in) for a vector whose entries are in(c).
template <const auto& T, class In, class Out> ALWAYS_INLINE void to_points(In in, Out out) {
    constexpr int N = T.POINTS, C = T.COLUMNS;
    Vector v[C];
    UNROLLED for (int c = 0; c < C; ++c) v[c] = in(c);
    const auto part = [&](int i, int parity) {
        return combination<C>([&](int c) { return c % 2 == parity ? T.at[i][c] : 0; },
                              [&](int c) { return v[c]; });
    };
    out(0, part(0, 0));
    UNROLLED for (int i = 1; i < N - 1; i += 2) {
        const Vector even = part(i, 0), odd = part(i, 1);
        out(i, even + odd);
        out(i + 1, even - odd);
    }
    out(N - 1, part(N - 1, (C - 1) % 2));
}

// The same for the transposed matrix.
template <const auto& T, class In, class Out> ALWAYS_INLINE void from_points(In in, Out out) {
    constexpr int N = T.POINTS, C = T.COLUMNS;
    Vector v[N];  // with the sum and the difference of each pair
    v[0] = in(0), v[N - 1] = in(N - 1);
    UNROLLED for (int i = 1; i < N - 1; i += 2) {
        const Vector plus = in(i), minus = in(i + 1);
        v[i] = plus + minus, v[i + 1] = plus - minus;
    }
    UNROLLED for (int c = 0; c < C; ++c) {
        const auto factor = [&](int i) {
            if (i == 0 || i == N - 1) return T.at[i][c];
            return i % 2 != c % 2 ? T.at[i - c % 2][c] : 0;
        };
        out(c, combination<N>(factor, [&](int i) { return v[i]; }));
    }
}

// Write T v T^T to one register of each matrix. v has the entries in(r, c) where has_column(c), else 0.
template <const auto& T, class Has, class In>
ALWAYS_INLINE void to_matrices(Vector* to, int64_t pitch, Has has_column, In in) {
    constexpr int N = T.POINTS, C = T.COLUMNS;
    Vector half[N][C];
    // If GCC knew this value, it would not fuse the products of the second half.
    const Vector zero = rounded(Vector{});
    UNROLLED for (int c = 0; c < C; ++c)
        if (has_column(c))
            to_points<T>([&](int r) { return in(r, c); }, [&](int i, Vector v) { half[i][c] = v; });
        else
            UNROLLED for (int i = 0; i < N; ++i) half[i][c] = zero;
    UNROLLED for (int i = 0; i < N; ++i)
        to_points<T>([&](int c) { return half[i][c]; }, [&](int, Vector v) {
            *to = v;
            to += pitch;
            asm("" : "+r"(to));  // GCC would keep each matrix's address on the stack
        });
}

// The way back: calls out(r, c, entry of T^T v T) where has_column(c).
template <const auto& T, class Has, class Out>
ALWAYS_INLINE void from_matrices(const Vector* from, int64_t pitch, Has has_column, Out out) {
    constexpr int N = T.POINTS, C = T.COLUMNS;
    Vector half[N][C];
    UNROLLED for (int i = 0; i < N; ++i, from += N * pitch) {
        asm("" : "+r"(from));
        from_points<T>([&](int j) { return from[j * pitch]; }, [&](int c, Vector v) { half[i][c] = v; });
    }
    UNROLLED for (int c = 0; c < C; ++c)
        if (has_column(c))
            from_points<T>([&](int i) { return half[i][c]; }, [&](int r, Vector v) { out(r, c, v); });
}

// S x S places of an image, which may reach over its border.
template <int S> struct Patch {
    Vector* rows[S];
    int64_t left, width;

    // outside: S registers, which stand for each row above and below the image.
    Patch(const Vector* image, int64_t height, int64_t width, int64_t top, int64_t left, Vector* outside)
        : left(left), width(width) {
        Vector* const corner = const_cast<Vector*>(image) + top * width + left;
        UNROLLED for (int r = 0; r < S; ++r)
            rows[r] = uint64_t(top + r) < uint64_t(height) ? corner + r * width : outside;
    }

    // Return whether a column is inside of the image.
    bool operator()(int c) const { return uint64_t(left + c) < uint64_t(width); }
};

template <int M, int K> class Winograd : public Scheme {
    static constexpr int N = M + K - 1, TAPS = K * K, BLOCKS = (TAPS + V - 1) / V;
    static constexpr Transform<N, M> A = powers<N, M>(false);
    static constexpr Transform<N, K> G = powers<N, K>(true);
    static constexpr Transform<N, N> B = polynomials<N>();

    // Calls visit(patch, register of the first matrix, channel) for S x S patches of some channels.
    template <int S, class Visit>
    void each_patch(const Vector* images, const Chunk& chunk, Interval channels, Matrix first,
                    Visit visit) const {
        constexpr bool IS_INPUT = S == N;
        const int64_t height = IS_INPUT ? l.height : l.out_height;
        const int64_t width = IS_INPUT ? l.width : l.out_width;
        const int64_t in_slice = IS_INPUT ? l.channels : l.filters;
        const int64_t above = IS_INPUT ? l.padding : 0, before = IS_INPUT ? l.padding_across : 0;
        Vector outside[S] = {};
        for (int64_t c = channels.first, n = chunk.count; c < channels.end(); ++c)
            for (int64_t t = 0; t < n; ++t) {
                const Chunk::Tile& tile = chunk.tiles[t];
                const Vector* const image = images + (tile.slice * in_slice + c) * height * width;
                visit(Patch<S>(image, height, width, tile.top - above, tile.left - before, outside),
                      first.at(c - channels.first, t), c);
            }
    }

    // Calls visit(offset in w, register of the first matrix, count) for count <= V channels.
    template <class Visit>
    void each_kernel(const float* w, Interval filters, Interval rows, Matrix first, Visit visit) const {
        for (int64_t f = 0; f < filters.count; ++f)
            for (int64_t i = 0; i < rows.count; i += V) {
                const int64_t offset = ((filters.first + f) * depth + rows.first + i) * TAPS;
                // The processor does not foresee the jumps between filters: ask for a later one's lines.
                UNROLLED for (int j = 0; j < V * TAPS; j += 16)
                    __builtin_prefetch(w + offset + 2 * depth * TAPS + j);
                i + V <= rows.count ? visit(offset, first.at(f, i / V), Size<V>())
                                    : visit(offset, first.at(f, i / V), rows.count - i);
            }
    }

    static constexpr auto always = [](int) { return true; };

  public:
    explicit Winograd(const Layer& l) : Scheme(l, N * N, M, l.channels) {}

    [[gnu::flatten]] void input(const Vector* x, const Chunk& chunk, Interval rows,
                                Matrices X) const override {
        each_patch<N>(x, chunk, rows, X[0], [&](const Patch<N>& patch, Vector* to, int64_t) {
            to_matrices<B>(to, X.pitch, patch, [&](int r, int c) { return patch.rows[r][c]; });
        });
    }
    [[gnu::flatten]] void input_back(Vector* dx, const Chunk& chunk, Interval rows,
                                     Matrices dX) const override {
        each_patch<N>(dx, chunk, rows, dX[0], [&](const Patch<N>& patch, const Vector* from, int64_t) {
            from_matrices<B>(from, dX.pitch, patch,
                             [&](int r, int c, Vector v) { patch.rows[r][c] += v; });
        });
    }
    [[gnu::flatten]] void output(Vector* y, const float* bias, const Chunk& chunk, Interval filters,
                                 Matrices Y) const override {
        each_patch<M>(y, chunk, filters, Y[0], [&](const Patch<M>& patch, const Vector* from, int64_t f) {
            const Vector shift = splat(bias ? bias[f] : 0.0f);
            from_matrices<A>(from, Y.pitch, patch,
                             [&](int r, int c, Vector v) { patch.rows[r][c] = v + shift; });
        });
    }
    [[gnu::flatten]] void output_back(const Vector* dy, const Chunk& chunk, Matrices dY) const override {
        each_patch<M>(dy, chunk, {0, l.filters}, dY[0], [&](const Patch<M>& patch, Vector* to, int64_t) {
            to_matrices<A>(to, dY.pitch, patch, [&](int r, int c) { return patch.rows[r][c]; });
        });
    }

    // Kernels are transposed, so that the lanes of a register are channels.
    [[gnu::flatten]] void weights(const float* w, Interval filters, Interval rows,
                                  Matrices W) const override {
        each_kernel(w, filters, rows, W[0], [&](int64_t offset, Vector* to, auto count) {
            Vector taps[BLOCKS][V];
            UNROLLED for (int b = 0; b < BLOCKS; ++b) {
                const int n = std::min(V, TAPS - b * V);
                UNROLLED for (int i = 0; i < V; ++i)
                    taps[b][i] = i < count ? get(w + offset + i * TAPS + b * V, n) : Vector{};
                transpose(taps[b]);
            }
            to_matrices<G>(to, W.pitch, always,
                           [&](int r, int c) { return taps[(r * K + c) / V][(r * K + c) % V]; });
        });
    }
    [[gnu::flatten]] void weights_back(float* dw, bool more, Interval filters, Interval rows,
                                       Matrices dW) const override {
        each_kernel(dw, filters, rows, dW[0], [&](int64_t offset, const Vector* from, auto count) {
            Vector taps[BLOCKS][V] = {};
            from_matrices<G>(from, dW.pitch, always,
                             [&](int r, int c, Vector v) { taps[(r * K + c) / V][(r * K + c) % V] = v; });
            UNROLLED for (int b = 0; b < BLOCKS; ++b) {
                const int n = std::min(V, TAPS - b * V);
                transpose(taps[b]);
                UNROLLED for (int i = 0; i < V; ++i) {
                    float* const to = dw + offset + i * TAPS + b * V;
                    if (i < count) put(to, more ? get(to, n) + taps[b][i] : taps[b][i], n);
                }
            }
        });
    }
};

}  // namespace teleport
