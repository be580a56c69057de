// Layers that normalise: group, batch, layer and RMS normalisation, softmax and its logarithm.
//
// The last four work on the last dimension: a slice has `channels` blocks of `width` features, and
// each block is normalised on its own.

#pragma once

#include "functions.hpp"
#include "linear.hpp"
#include "pooling.hpp"

namespace teleport {

// Normalises one channel of one slice. Methods with stores work on a copy, which those cannot change.
struct Channel {
    int64_t places;
    Vector mean, rate;  // rate: 1 / standard deviation
    Vector factor;
    float shift;

    Channel(const Layer& l, const Pass& p, int64_t c, Vector mean, Vector rate)
        : places(l.height * l.width),
          mean(mean),
          rate(rate),
          factor(l.weight == NONE ? rate : rate * p.row[l.weight + c]),
          shift(l.bias == NONE ? 0.0f : p.row[l.bias + c]) {}

    void forward(const Vector* x, Vector* y) const {
        const Channel c = *this;
        for (int64_t i = 0; i < c.places; ++i) y[i] = (x[i] - c.mean) * c.factor + c.shift;
    }

    // Return the gradients of the channel's shift and scale.
    std::pair<Vector, Vector> parameter_gradients(const Vector* x, const Vector* dy) const {
        return {sum_of(places, [&](int64_t i) { return dy[i]; }),
                sum_of(places, [&](int64_t i) { return dy[i] * (x[i] - mean); }) * rate};
    }

    // total, along: the means of these gradients times the scales, over all numbers that share the
    // statistics.
    void backward(const Vector* x, const Vector* dy, Vector total, Vector along, Vector* dx) const {
        const Channel c = *this;
        const Vector slope = -rate * rate * along, offset = -rate * total;
        for (int64_t i = 0; i < c.places; ++i)
            dx[i] = dy[i] * c.factor + ((x[i] - c.mean) * slope + offset);
    }
};

inline Vector sum_of_squares(const Vector* x, int64_t n, Vector mean) {
    return sum_of(n, [=](int64_t i) { return (x[i] - mean) * (x[i] - mean); });
}

// Group normalisation of one pass. It saves the mean and 1 / standard deviation of each of its `size`
// groups in each slice; `shift` is the epsilon. Groups are numbered through all slices.
struct GroupNorm {
    const Layer& l;
    const Pass& p;
    const int64_t count = p.slices * l.size;
    const int64_t each = l.channels / l.size, places = l.height * l.width, n = each * places;
    Vector* const stats = p.at(l.saved);

    const Vector* input(int64_t g) const { return p.at(l.x) + g * n; }
    int64_t first_channel(int64_t g) const { return g % l.size * each; }

    // Compiled once, so that repeating it gives the same bits.
    ONCE void normalise(int64_t g, Vector mean, Vector rate, Vector* y) const {
        for (int64_t i = 0; i < each; ++i)
            Channel(l, p, first_channel(g) + i, mean, rate).forward(input(g) + i * places, y + i * places);
    }

    ONCE void forward(int64_t g, Vector* y) const {
        const Vector* const x = input(g);
        const Vector mean = sum_of(n, [=](int64_t i) { return x[i]; }) / float(n);
        const Vector rate = 1.0f / root(sum_of_squares(x, n, mean) / float(n) + l.shift);
        if (stats) stats[2 * g] = mean, stats[2 * g + 1] = rate;
        normalise(g, mean, rate, y);
    }

    // Write a group's outputs again, from what `forward` has saved.
    void repeat(int64_t g, Vector* y) const { normalise(g, stats[2 * g], stats[2 * g + 1], y); }

    // dy_of(g) returns the gradient by the outputs of a group. dx may take the place of x or of dy.
    template <class Gradient> void backward(Gradient dy_of) const {
        Vector *const dscale = p.at(l.spare), *const dshift = dscale + l.channels;  // by sample
        std::fill_n(dscale, 2 * l.channels, Vector{});
        for (int64_t g = 0; g < count; ++g) {
            const Vector *const x = input(g), *const dy = dy_of(g);
            const Vector mean = stats[2 * g], rate = stats[2 * g + 1];
            const int64_t first = first_channel(g);
            Vector total = {}, along = {};
            for (int64_t c = first, at = 0; c < first + each; ++c, at += places) {
                const auto [of_shift, of_scale] =
                    Channel(l, p, c, mean, rate).parameter_gradients(x + at, dy + at);
                dshift[c] += of_shift, dscale[c] += of_scale;
                total += p.row[l.weight + c] * of_shift, along += p.row[l.weight + c] * of_scale;
            }
            total /= float(n), along /= float(n);
            for (int64_t c = first, at = 0; l.dx != NONE && c < first + each; ++c, at += places)
                Channel(l, p, c, mean, rate).backward(x + at, dy + at, total, along, p.at(l.dx) + g * n + at);
        }
        for (int64_t c = 0; c < l.channels; ++c)
            l.store(p, l.weight + c, dscale[c]), l.store(p, l.bias + c, dshift[c]);
    }
};

FORWARD(group_norm) {
    const GroupNorm groups{l, p};
    for (int64_t g = 0; g < groups.count; ++g) groups.forward(g, p.at(l.y) + g * groups.n);
}

BACKWARD(group_norm) {
    const GroupNorm groups{l, p};
    groups.backward([&](int64_t g) { return p.at(l.dy) + g * groups.n; });
}

// Group normalisation, and then a max pooling whose windows of side `pooling` cover the image. What lies
// between them is only ever held for one group, which stays in the cache. The backward step repeats it.
struct PooledGroupNorm : GroupNorm {
    Layer pooling = l;  // of one group
    const int64_t outputs = each * l.out_height * l.out_width;
    Vector* const between = p.at(l.spare) + 2 * l.channels;

    PooledGroupNorm(const Layer& l, const Pass& p) : GroupNorm{l, p} {
        pooling.channels = each, pooling.size = l.pooling;
    }
};

FORWARD(pooled_group_norm) {
    const PooledGroupNorm groups(l, p);
    for (int64_t g = 0; g < groups.count; ++g) {
        groups.forward(g, groups.between);
        maxima(groups.pooling, 1, groups.between, p.at(l.y) + g * groups.outputs);
    }
}

BACKWARD(pooled_group_norm) {
    const PooledGroupNorm groups(l, p);
    groups.backward([&](int64_t g) {
        const int64_t at = g * groups.outputs;
        groups.repeat(g, groups.between);
        maxima_back(groups.pooling, 1, groups.between, p.at(l.y) + at, p.at(l.dy) + at, groups.between);
        return groups.between;
    });
}

// Batch normalisation by the statistics of the batch, which must be one pass. It saves the mean and
// 1 / standard deviation of each channel as two lanes; `shift` is the epsilon.
FORWARD(batch_norm) {
    const int64_t places = l.height * l.width;
    for (int64_t c = 0; c < l.channels; ++c) {
        const auto x = [&](int64_t s) { return p.at(l.x) + s * l.inputs() + c * places; };
        const auto mean_of = [&](auto sum_of_slice) {
            Vector total = {};
            for (int64_t s = 0; s < p.slices; ++s) total += p.samples(s) ? sum_of_slice(x(s)) : Vector{};
            return splat(sum(total) / float(p.batch * places));
        };
        const Vector mean =
            mean_of([&](const Vector* v) { return sum_of(places, [=](int64_t i) { return v[i]; }); });
        const Vector variance = mean_of([&](const Vector* v) { return sum_of_squares(v, places, mean); });
        const Vector rate = 1.0f / root(variance + l.shift);
        if (Vector* const stats = p.at(l.saved)) stats[c] = lanes() == 0 ? mean : rate;
        const Channel channel(l, p, c, mean, rate);
        for (int64_t s = 0; s < p.slices; ++s)
            channel.forward(x(s), p.at(l.y) + s * l.inputs() + c * places);
    }
}

BACKWARD(batch_norm) {
    const int64_t places = l.height * l.width;
    const Vector *const x = p.at(l.x), *const stats = p.at(l.saved), *const dy = p.at(l.dy);
    for (int64_t c = 0; c < l.channels; ++c) {
        const Channel channel(l, p, c, splat(stats[c][0]), splat(stats[c][1]));
        Vector dshift = {}, dscale = {};
        for (int64_t s = 0, at = c * places; s < p.slices; ++s, at += l.inputs()) {
            const auto [of_shift, of_scale] = channel.parameter_gradients(x + at, dy + at);
            dshift += of_shift, dscale += of_scale;
        }
        if (l.weight != NONE) l.store(p, l.weight + c, dscale);
        if (l.bias != NONE) l.store(p, l.bias + c, dshift);
        const float share = (l.weight == NONE ? 1.0f : p.row[l.weight + c]) / float(p.batch * places);
        const Vector total = splat(share * sum(dshift)), along = splat(share * sum(dscale));
        // Lanes without a sample have a gradient of zero, and must keep it.
        for (int64_t s = 0, at = c * places; l.dx != NONE && s < p.slices; ++s, at += l.inputs())
            channel.backward(x + at, dy + at, p.samples(s) ? total : Vector{},
                             p.samples(s) ? along : Vector{}, p.at(l.dx) + at);
    }
}

// Saves the mean and 1 / standard deviation of each block; `shift` is the epsilon. RMS normalisation
// is the same with a mean of 0.
template <bool centred> WHOLE void normalise_blocks(const Layer& l, const Pass& p) {
    const int64_t n = l.width;
    const float *const scale = p.parameter(l.weight), *const shift = p.parameter(l.bias);
    const Vector* x = p.at(l.x);
    Vector *y = p.at(l.y), *const stats = p.at(l.saved);
    for (int64_t block = 0; block < p.slices * l.channels; ++block, x += n, y += n) {
        Vector total = {}, square = {};
        for (int64_t i = 0; centred && i < n; ++i) total += x[i] - x[0];  // a common offset costs no digits
        const Vector mean = centred ? x[0] + total / float(n) : Vector{};
        for (int64_t i = 0; i < n; ++i) square += (x[i] - mean) * (x[i] - mean);
        const Vector rate = 1.0f / root(square / float(n) + l.shift);
        if (stats) stats[2 * block] = mean, stats[2 * block + 1] = rate;
        for (int64_t i = 0; i < n; ++i)
            y[i] = (x[i] - mean) * rate * (scale ? scale[i] : 1.0f) + (shift ? shift[i] : 0.0f);
    }
}

template <bool centred> WHOLE void normalise_blocks_back(const Layer& l, const Pass& p) {
    const int64_t n = l.width;
    const float* const scale = p.parameter(l.weight);
    const Vector *x = p.at(l.x), *dy = p.at(l.dy), *const stats = p.at(l.saved);
    // the gradients of scale and shift, still with a lane for each sample
    Vector *const dscale = p.at(l.spare), *const dshift = dscale + n;
    std::fill(dscale, dscale + 2 * n, Vector{});
    for (int64_t block = 0; block < p.slices * l.channels; ++block, x += n, dy += n) {
        const Vector mean = centred ? stats[2 * block] : Vector{}, rate = stats[2 * block + 1];
        Vector total = {}, along = {};
        for (int64_t i = 0; i < n; ++i) {
            const Vector normalised = (x[i] - mean) * rate, d = dy[i] * (scale ? scale[i] : 1.0f);
            dscale[i] += dy[i] * normalised;
            if (centred) dshift[i] += dy[i], total += d;
            along += d * normalised;
        }
        if (l.dx == NONE) continue;
        Vector* const dx = p.at(l.dx) + block * n;
        const Vector slope = -rate * rate * along / float(n), offset = -rate * total / float(n);
        for (int64_t i = 0; i < n; ++i)
            dx[i] = dy[i] * (scale ? scale[i] : 1.0f) * rate + (x[i] - mean) * slope + offset;
    }
    const Update update{p, p.more || l.again, p.lr, dshift + n};
    update.sum_of_samples<1>(l.weight, n, dscale);
    update.sum_of_samples<1>(l.bias, n, dshift);
}

FORWARD(layer_norm) { normalise_blocks<true>(l, p); }
BACKWARD(layer_norm) { normalise_blocks_back<true>(l, p); }
FORWARD(rms_norm) { normalise_blocks<false>(l, p); }
BACKWARD(rms_norm) { normalise_blocks_back<false>(l, p); }

FORWARD(softmax) {
    const int64_t n = l.width;
    const Vector* x = p.at(l.x);
    Vector* y = p.at(l.y);
    for (int64_t block = 0; block < p.slices * l.channels; ++block, x += n, y += n) {
        Vector most;
        const Vector rate = 1.0f / softmax(x, n, most, y);
        for (int64_t i = 0; i < n; ++i) y[i] *= rate;
    }
}

BACKWARD(softmax) {
    const int64_t n = l.width;
    const Vector *y = p.at(l.y), *dy = p.at(l.dy);
    Vector* dx = p.at(l.dx);
    for (int64_t block = 0; block < p.slices * l.channels; ++block, y += n, dy += n, dx += n) {
        Vector along = {};
        for (int64_t i = 0; i < n; ++i) along += dy[i] * y[i];
        for (int64_t i = 0; i < n; ++i) dx[i] = y[i] * (dy[i] - along);
    }
}

FORWARD(log_softmax) {
    const int64_t n = l.width;
    const Vector* x = p.at(l.x);
    Vector* y = p.at(l.y);
    for (int64_t block = 0; block < p.slices * l.channels; ++block, x += n, y += n) {
        Vector most;
        const Vector log_total = logarithm(softmax(x, n, most, p.at(l.spare)));
        for (int64_t i = 0; i < n; ++i) y[i] = (x[i] - most) - log_total;
    }
}

BACKWARD(log_softmax) {
    const int64_t n = l.width;
    const Vector *y = p.at(l.y), *dy = p.at(l.dy);
    Vector* dx = p.at(l.dx);
    for (int64_t block = 0; block < p.slices * l.channels; ++block, y += n, dy += n, dx += n) {
        Vector total = {};
        for (int64_t i = 0; i < n; ++i) total += dy[i];
        for (int64_t i = 0; i < n; ++i) dx[i] = dy[i] - exponential(y[i]) * total;
    }
}

}  // namespace teleport
