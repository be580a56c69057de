// A first convolution together with the max pooling after it; see `can_pool` in native/convolutions.py.
//
// The forward step pools a few filters at a time, while they are in the cache, and saves where each
// maximum was. Only those places have a gradient, which leaves a quarter of the products. They differ
// between samples, so in the backward step the lanes are not samples, but a row of the kernel.
//
// `size` and `padding` are those of the convolution, and `pooling` and `stride` those of the pooling.

#pragma once

#include "direct.hpp"
#include "pooling.hpp"

namespace teleport {

// Transpose the registers value(0) .. value(n - 1), so that lane b becomes the numbers at to + b * stride.
template <class Value> inline void by_sample(int64_t n, Vector* to, int64_t stride, const Value& value) {
    in_registers(n, [&](int64_t first, auto count) {
        Vector block[V];
        UNROLLED for (int j = 0; j < V; ++j) block[j] = j < count ? value(first + j) : Vector{};
        transpose(block);
        UNROLLED for (int b = 0; b < V; ++b) to[b * stride + first / V] = block[b];
    });
}

struct PooledConvolution {
    static constexpr int KERNEL_ROW = 16;  // the most weights in a row of a kernel, over all channels
    static constexpr int FILTERS = 6;      // at a time: a tile of `Convolution`

    const Layer l;
    const Pass& p;
    const int64_t padded_height = l.height + 2 * l.padding, padded_width = l.width + 2 * l.padding;
    const int64_t height = padded_height - l.size + 1, width = padded_width - l.size + 1;  // before pooling
    const int64_t windows = l.out_height * l.out_width, weights = l.channels * l.size * l.size;  // of a filter
    // The backward step reads padded images with the channels last. A *place* is an offset in one.
    const int64_t down = padded_width * l.channels;
    const int64_t image_registers = slices(padded_height * down + KERNEL_ROW);

    // Write the maxima of some filters' outputs x to y, and their places unless `places` is null.
    template <int SIDE> WHOLE void pool(int64_t filters, const Vector* x, Vector* y, Words* places) const {
        const PooledConvolution c = *this;  // which no store can change
        const auto place_of = [&](int64_t r, int64_t q) { return int32_t(r * c.down + q * c.l.channels); };
        for (int64_t f = 0; f < filters; ++f)
            for (int64_t r = 0; r < c.l.out_height * c.l.stride; r += c.l.stride)
                for (int64_t q = 0; q < c.l.out_width * c.l.stride; q += c.l.stride) {
                    const Vector* const window = x + (f * c.height + r) * c.width + q;
                    Vector best = window[0];
                    Words place = {};
                    UNROLLED for (int i = 1; i < SIDE * SIDE; ++i) {
                        const Vector v = window[i / SIDE * c.width + i % SIDE];
                        place = v > best ? Words{} + place_of(i / SIDE, i % SIDE) : place;
                        best = larger(best, v);
                    }
                    *y++ = c.l.relu_before ? positive(best) : best;
                    if (places) *places++ = place + place_of(r, q);
                }
    }

    void forward(int64_t slice) const {
        Vector* const between = (Vector*)scratch<struct Unpooled>(FILTERS * height * width * sizeof(Vector));
        const Vector* const x = padded(p.at(l.x) + slice * l.inputs(), l.channels * l.height, l.width, l.padding);
        for (int64_t f = 0; f < l.filters; f += FILTERS) {
            const int64_t n = std::min<int64_t>(FILTERS, l.filters - f), at = slice * l.outputs() + f * windows;
            const Convolution some{l.channels, l.height, padded_width, n, height, width,
                                   l.size, l.padding, weights, l.size * l.size, 1};
            const float* const bias = l.bias == NONE ? nullptr : p.parameter(l.bias) + f;
            const Prefetch later{p.row, p.grad, slice == 0 && f == 0 ? p.cold : 0};
            some.run(x, p.parameter(l.weight) + f * weights, bias, between, later);
            Vector* const y = p.at(l.y) + at;
            Words* const places = l.saved == NONE ? nullptr : (Words*)p.at(l.saved) + at;
            l.pooling == 2 ? pool<2>(n, between, y, places) : pool<3>(n, between, y, places);
        }
    }

    // Return the images of a slice one after the other, padded and with the channels last.
    WHOLE const Vector* images_of(int64_t slice) const {
        const int64_t size = image_registers * V;
        int32_t* const features = (int32_t*)scratch<struct FeatureOfPlace>(size * sizeof(int32_t));
        std::fill_n(features, size, NONE);
        for (int32_t c = 0, feature = 0; c < l.channels; ++c)
            for (int64_t r = l.padding; r < l.padding + l.height; ++r)
                for (int64_t q = l.padding; q < l.padding + l.width; ++q)
                    features[r * down + q * l.channels + c] = feature++;
        const Vector* const x = p.at(l.x) + slice * l.inputs();
        Vector* const images = (Vector*)scratch<struct ChannelsLast>(size * sizeof(Vector));
        by_sample(size, images, image_registers,
                  [=](int64_t i) { return features[i] == NONE ? Vector{} : x[features[i]]; });
        return images;
    }

    // Write a filter's gradients and places by sample, `stride` registers apart, and add to its bias's gradient.
    WHOLE void gather(int64_t slice, int64_t filter, Vector* gradients, Vector* places, int64_t stride) const {
        const int64_t at = slice * l.outputs() + filter * windows;
        const Vector *const y = p.at(l.y) + at, *const dy = p.at(l.dy) + at, *const saved = p.at(l.saved) + at;
        const bool clipped = l.relu_before;
        const auto gradient = [=](int64_t i) { return clipped ? passed(y[i], dy[i]) : dy[i]; };
        by_sample(windows, gradients, stride, gradient);
        by_sample(windows, places, stride, [=](int64_t i) { return saved[i]; });
        if (l.bias != NONE) p.gradient(l.bias)[filter] += sum(sum_of(windows, gradient));
    }

    // Add the patches of an image at the places, times their gradients, to K kernel rows of ROW floats.
    template <int K, int ROW>
    WHOLE void add_patches(const float* image, const float* gradients, const int32_t* places, float* total) const {
        constexpr int N = ROW / V;
        Vector s[K][N] = {};
        for (int64_t i = 0; i < windows; ++i) {
            const float* const patch = image + places[i];
            in_grid<K, N>([&](int r, int n) { s[r][n] += gradients[i] * widened(patch + r * down + n * V); });
        }
        in_grid<K, N>([&](int r, int n) { ((Unaligned*)total)[r * N + n] += s[r][n]; });
    }

    // Add a slice's part to the gradient of a K x K kernel, whose rows have at most ROW weights.
    template <int K, int ROW = KERNEL_ROW> void backward(int64_t slice) const {
        if constexpr (std::max(K, V) <= ROW / 2)
            if (K * l.channels <= ROW / 2) return backward<K, ROW / 2>(slice);
        const Vector* const images = images_of(slice);
        const int64_t of_filter = slices(windows), of_sample = FILTERS * of_filter;
        Vector* const gradients = (Vector*)scratch<struct Maxima>(2 * V * of_sample * sizeof(Vector));
        Vector* const places = gradients + V * of_sample;
        float* dw = p.gradient(l.weight);
        for (int64_t first = 0; first < l.filters; first += FILTERS) {
            const int64_t n = std::min<int64_t>(FILTERS, l.filters - first);
            for (int64_t f = 0; f < n; ++f)
                gather(slice, first + f, gradients + f * of_filter, places + f * of_filter, of_sample);
            float totals[FILTERS][K * ROW] = {};
            for (int64_t b = 0; b < p.span(slice).count; ++b)
                for (int64_t f = 0, at = b * of_sample; f < n; ++f, at += of_filter)
                    add_patches<K, ROW>((const float*)(images + b * image_registers), (float*)(gradients + at),
                                        (int32_t*)(places + at), totals[f]);
            for (int64_t f = 0; f < n; ++f)
                for (int64_t c = 0; c < l.channels; ++c)
                    for (int k = 0; k < K * K; ++k) *dw++ += totals[f][k / K * ROW + k % K * l.channels + c];
        }
    }
};

FORWARD(pooled_convolution) {
    const PooledConvolution layer{l, p};
    for (int64_t s = 0; s < p.slices; ++s) layer.forward(s);
}

BACKWARD(pooled_convolution) {
    const PooledConvolution layer{l, p};
    if (!p.more && !l.again) {
        std::fill_n(p.gradient(l.weight), l.filters * layer.weights, 0.0f);
        if (l.bias != NONE) std::fill_n(p.gradient(l.bias), l.filters, 0.0f);
    }
    for (int64_t s = 0; s < p.slices; ++s) l.size == 3 ? layer.backward<3>(s) : layer.backward<5>(s);
}

}  // namespace teleport
