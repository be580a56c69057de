// Layers that shrink images: pooling and subsampling. The slices of a pass count as further channels.
//
// Comparisons are written so that a NaN stays one. The gradient of a maximum goes to the first of
// equal values, as in torch.

#pragma once

#include "layer.hpp"

namespace teleport {

// ---- windows that tile the image ---------------------------------------------------------------

// Calls visit(output, first of its window, size) for all windows of size x size that tile the input. The
// compiler knows the usual size.
template <class Visit> inline void tiles(const Layer& l, int64_t slices, Visit visit) {
    const auto all = [&](auto size) {
        for (int64_t c = 0, o = 0; c < slices * l.channels; ++c)
            for (int64_t r = 0; r < l.out_height; ++r)
                for (int64_t q = 0; q < l.out_width; ++q, ++o)
                    visit(o, (c * l.height + r * size) * l.width + q * size, size);
    };
    l.size == 2 ? all(Size<2>()) : all(l.size);
}

inline Vector larger(Vector best, Vector v) { return (v > best) | (v != v) ? v : best; }

ONCE void maxima(const Layer& l, int64_t slices, const Vector* x, Vector* y) {
    const bool clipped = l.relu_before;  // the ReLU of a maximum is the maximum of the ReLUs
    tiles(l, slices, [&](int64_t o, int64_t from, auto size) {
        Vector best = x[from];
        for (int64_t a = 0; a < size; ++a)
            for (int64_t b = 0; b < size; ++b) best = larger(best, x[from + a * l.width + b]);
        y[o] = clipped ? positive(best) : best;
    });
}

// Only writes the places of dx that are in a window. It may be x.
ONCE void maxima_back(const Layer& l, int64_t slices, const Vector* x, const Vector* y, const Vector* dy,
                      Vector* dx) {
    const bool clipped = l.relu_before;
    tiles(l, slices, [&](int64_t o, int64_t from, auto size) {
        const Vector best = y[o];
        Vector left = clipped ? passed(best, dy[o]) : dy[o];
        for (int64_t a = 0; a < size; ++a)
            for (int64_t b = 0; b < size; ++b) {
                const int64_t i = from + a * l.width + b;
                const Words here = x[i] == best;
                dx[i] = (Vector)((Words)left & here);
                left = (Vector)((Words)left & ~here);
            }
    });
}

FORWARD(tiled_max_pool) { maxima(l, p.slices, p.at(l.x), p.at(l.y)); }

BACKWARD(tiled_max_pool) {
    if (l.height % l.size || l.width % l.size) std::fill_n(p.at(l.dx), p.slices * l.inputs(), Vector{});
    maxima_back(l, p.slices, p.at(l.x), p.at(l.y), p.at(l.dy), p.at(l.dx));
}

// Return the offset of the middle channels of the output, of which there are as many as the input has.
inline int64_t middle(const Layer& l) {
    return (l.filters - l.channels) / 2 * l.out_height * l.out_width;
}

// Takes every size-th place. If the output has more channels, the outer ones are zero.
FORWARD(subsample) {
    if (l.filters > l.channels) std::fill_n(p.at(l.y), p.slices * l.outputs(), Vector{});
    for (int64_t s = 0; s < p.slices; ++s) {
        const Vector* const x = p.at(l.x) + s * l.inputs();
        Vector* const y = p.at(l.y) + s * l.outputs() + middle(l);
        tiles(l, 1, [&](int64_t o, int64_t from, auto) { y[o] = x[from]; });
    }
}

BACKWARD(subsample) {
    for (int64_t s = 0; s < p.slices; ++s) {
        const Vector* const dy = p.at(l.dy) + s * l.outputs() + middle(l);
        Vector* const dx = p.at(l.dx) + s * l.inputs();
        std::fill_n(dx, l.inputs(), Vector{});
        tiles(l, 1, [&](int64_t o, int64_t from, auto) { dx[from] = dy[o]; });
    }
}

// ---- any windows -------------------------------------------------------------------------------

// The places of a window that are inside of the image, and the divisor of their mean.
struct Window {
    int64_t channel_start, width, top, bottom, left, right;
    float divisor;

    template <class Visit> void each(Visit visit) const {
        for (int64_t r = top; r < bottom; ++r)
            for (int64_t q = left; q < right; ++q) visit(channel_start + r * width + q);
    }
};

// Calls visit(output, its window). Without a size, the windows adapt to the size of the output.
template <class Visit> inline void windows(const Layer& l, int64_t slices, Visit visit) {
    using Span = std::pair<int64_t, int64_t>;
    const auto spans = [](int64_t inputs, int64_t outputs, int64_t size, int64_t stride,
                          int64_t padding) {
        return [=](int64_t i) -> Span {
            if (!size) return {i * inputs / outputs, ((i + 1) * inputs + outputs - 1) / outputs};
            const int64_t first = i * stride - padding;
            return {std::max<int64_t>(first, 0), std::min(first + size, inputs)};
        };
    };
    const auto down = spans(l.height, l.out_height, l.size, l.stride, l.padding);
    const auto across = spans(l.width, l.out_width, l.size_across, l.stride_across, l.padding_across);
    for (int64_t c = 0, o = 0; c < slices * l.channels; ++c)
        for (int64_t r = 0; r < l.out_height; ++r) {
            const auto [top, bottom] = down(r);
            for (int64_t q = 0; q < l.out_width; ++q, ++o) {
                const auto [left, right] = across(q);
                const float divisor =
                    float(l.size ? l.size * l.size_across : (bottom - top) * (right - left));
                visit(o, Window{c * l.height * l.width, l.width, top, bottom, left, right, divisor});
            }
        }
}

FORWARD(max_pool) {
    const Vector* const x = p.at(l.x);
    Vector* const y = p.at(l.y);
    windows(l, p.slices, [&](int64_t o, const Window& window) {
        Vector best = splat(-INFINITY);
        window.each([&](int64_t i) { best = larger(best, x[i]); });
        y[o] = best;
    });
}

BACKWARD(max_pool) {
    const Vector *const x = p.at(l.x), *const y = p.at(l.y), *const dy = p.at(l.dy);
    Vector* const dx = p.at(l.dx);
    std::fill_n(dx, p.slices * l.inputs(), Vector{});
    windows(l, p.slices, [&](int64_t o, const Window& window) {
        Vector left = dy[o];
        window.each([&](int64_t i) {
            const Words here = x[i] == y[o];
            dx[i] += (Vector)((Words)left & here);
            left = (Vector)((Words)left & ~here);
        });
    });
}

FORWARD(average_pool) {
    const Vector* const x = p.at(l.x);
    Vector* const y = p.at(l.y);
    windows(l, p.slices, [&](int64_t o, const Window& window) {
        Vector total = {};
        window.each([&](int64_t i) { total += x[i]; });
        y[o] = total / window.divisor;
    });
}

BACKWARD(average_pool) {
    const Vector* const dy = p.at(l.dy);
    Vector* const dx = p.at(l.dx);
    std::fill_n(dx, p.slices * l.inputs(), Vector{});
    windows(l, p.slices, [&](int64_t o, const Window& window) {
        const Vector share = dy[o] / window.divisor;
        window.each([&](int64_t i) { dx[i] += share; });
    });
}

}  // namespace teleport
