// Forward and backward passes of small networks, one row of parameters at a time.
//
// The samples of a batch are the lanes of a vector register: an activation is [feature][lane], with
// as many slices of a batch as it takes. Then no layer shuffles, convolutions need no copies of
// their input, and a row's parameters and activations stay in a core's cache from the first layer
// to the gradient. Rows do not depend on each other: a row's result has the same bits alone, in any
// fleet and on any number of threads.

#pragma once

#include "convolution.hpp"
#include "linear.hpp"

namespace teleport {

// ---- layers without products -------------------------------------------------------------------

// Comparisons are written so that a NaN stays one.

inline void relu(int64_t n, const Vector* x, Vector* y) {
    for (int64_t i = 0; i < n; ++i) y[i] = positive(x[i]);
}

inline void relu_input(int64_t n, const Vector* y, Vector* dy) {
    for (int64_t i = 0; i < n; ++i) dy[i] = passed(y[i], dy[i]);
}

// Calls visit(output, first of its window, size) for every window. The compiler knows the usual size.
template <class Visit> inline void windows(const Layer& l, Visit visit) {
    const auto all = [&](auto size) {
        for (int64_t c = 0, o = 0; c < l.channels; ++c)
            for (int64_t r = 0; r < l.out_height; ++r)
                for (int64_t q = 0; q < l.out_width; ++q, ++o)
                    visit(o, (c * l.height + r * size) * l.width + q * size, size);
    };
    l.size == 2 ? all(Size<2>()) : all(l.size);
}

// The maximum of each window. clipped: of its ReLU.
inline void pool(const Layer& l, const Vector* x, Vector* y, bool clipped) {
    windows(l, [&](int64_t o, int64_t from, auto size) {
        Vector best = x[from];
        for (int64_t a = 0; a < size; ++a)
            for (int64_t b = 0; b < size; ++b) {
                const Vector v = x[from + a * l.width + b];
                best = (v > best) | (v != v) ? v : best;
            }
        y[o] = clipped ? positive(best) : best;
    });
}

// The gradient goes to the first of equal values, as in torch.
inline void pool_input(const Layer& l, const Vector* x, const Vector* y, const Vector* dy,
                       Vector* dx, bool clipped) {
    if (l.height % l.size || l.width % l.size) std::fill(dx, dx + l.inputs(), Vector{});
    windows(l, [&](int64_t o, int64_t from, auto size) {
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

inline void pick(const Layer& l, const Vector* x, Vector* y) {
    windows(l, [&](int64_t o, int64_t from, auto) { y[o] = x[from]; });
}

inline void pick_input(const Layer& l, const Vector* dy, Vector* dx) {
    std::fill(dx, dx + l.inputs(), Vector{});
    windows(l, [&](int64_t o, int64_t from, auto) { dx[from] = dy[o]; });
}

inline void mean(const Layer& l, const Vector* x, Vector* y) {
    const int64_t places = l.height * l.width;
    for (int64_t c = 0; c < l.channels; ++c) {
        Vector s = {};
        for (int64_t p = 0; p < places; ++p) s += x[c * places + p];
        y[c] = s / float(places);
    }
}

inline void mean_input(const Layer& l, const Vector* dy, Vector* dx) {
    const int64_t places = l.height * l.width;
    for (int64_t c = 0; c < l.channels; ++c)
        std::fill(dx + c * places, dx + (c + 1) * places, dy[c] / float(places));
}

// Return the offset in the sum at which the channels of the other layer's input begin.
inline int64_t middle(const Layer& l) {
    return (l.filters - l.channels) / 2 * l.out_height * l.out_width;
}

inline void add(const Layer& l, const Vector* x, const Vector* other, Vector* y) {
    if (x != y) std::copy(x, x + l.outputs(), y);
    Vector* const to = y + middle(l);
    windows(l, [&](int64_t o, int64_t from, auto) { to[o] += other[from]; });
}

inline void add_other(const Layer& l, const Vector* dy, Vector* dother) {
    const Vector* const d = dy + middle(l);
    windows(l, [&](int64_t o, int64_t from, auto) { dother[from] += d[o]; });
}

constexpr float EPSILON = 1e-5f;

// stats: mean and 1 / standard deviation of each group.
inline void norm(const Layer& l, const float* scale, const Vector* x, Vector* y, Vector* stats) {
    const int64_t each = l.channels / l.size, places = l.height * l.width, n = each * places;
    const float* shift = scale + l.channels;
    for (int64_t g = 0; g < l.size; ++g) {
        const Vector* v = x + g * n;
        Vector total = {}, square = {};
        for (int64_t i = 0; i < n; ++i) total += v[i];
        const Vector mean = total / float(n);
        for (int64_t i = 0; i < n; ++i) square += (v[i] - mean) * (v[i] - mean);
        const Vector rate = 1.0f / root(square / float(n) + EPSILON);
        stats[2 * g] = mean, stats[2 * g + 1] = rate;
        for (int64_t c = g * each; c < (g + 1) * each; ++c) {
            const Vector a = scale[c] * rate, b = shift[c] - mean * a;
            for (int64_t i = c * places; i < (c + 1) * places; ++i) y[i] = x[i] * a + b;
        }
    }
}

// dy becomes dx.
inline void norm_back(const Layer& l, const float* scale, const Vector* x, const Vector* stats,
                      Vector* dy, float* dscale, bool more) {
    const int64_t each = l.channels / l.size, places = l.height * l.width;
    const float n = float(each * places);
    const auto store = [&](float* to, Vector s) { *to = more ? *to + sum(s) : sum(s); };
    for (int64_t g = 0; g < l.size; ++g) {
        const Vector mean = stats[2 * g], rate = stats[2 * g + 1];
        Vector total = {}, along = {};
        for (int64_t c = g * each; c < (g + 1) * each; ++c) {
            Vector t = {}, a = {};
            for (int64_t i = c * places; i < (c + 1) * places; ++i) {
                t += dy[i];
                a += dy[i] * (x[i] - mean);
            }
            a *= rate;
            store(dscale + c, a);
            store(dscale + l.channels + c, t);
            total += scale[c] * t;
            along += scale[c] * a;
        }
        const Vector slope = -rate * rate * along / n, shift = -rate * total / n;
        for (int64_t c = g * each; c < (g + 1) * each; ++c)
            for (int64_t i = c * places; i < (c + 1) * places; ++i)
                dy[i] = scale[c] * rate * dy[i] + (x[i] - mean) * slope + shift;
    }
}

// ---- a row ------------------------------------------------------------------------------------

// Labelled samples: (N, features) bytes or, where `pixels` is null, floats. Of each value models see
// scale * value + shift, (features) each.
struct Images {
    int64_t channels, height, width;
    const uint8_t* pixels;
    const float* values;
    const int64_t* labels;
    const float *scale, *shift;

    int64_t features() const { return channels * height * width; }
};

constexpr int64_t MARGIN = 4, SIDE = 2 * MARGIN + 1;  // as in problems/samplers.py

// Crop and mirror an image; views are numbered as in problems/samplers.py.
inline void view(const Images& set, const uint8_t* image, int64_t number, uint8_t* to) {
    const int64_t down = number / SIDE % SIDE - MARGIN, right = number % SIDE - MARGIN;
    const int64_t first = std::max<int64_t>(0, -right);
    const int64_t last = std::min(set.width, set.width - right);
    for (int64_t c = 0; c < set.channels; ++c)
        for (int64_t r = down; r < set.height + down; ++r, to += set.width) {
            std::fill(to, to + set.width, 0);
            if (r < 0 || r >= set.height || first >= last) continue;
            const uint8_t* const line = image + (c * set.height + r) * set.width + right;
            std::copy(line + first, line + last, to + first);
            if (number >= SIDE * SIDE) std::reverse(to, to + set.width);
        }
}

// Load n <= V samples as lanes; the last sample fills the lanes that are left.
template <typename T>
ONCE void fetch(const Images& set, const T* (&sample)[V], int64_t n, Vector* to) {
    std::fill(sample + n, sample + V, sample[n - 1]);
    const int64_t features = set.features();
    const float *const scale = set.scale, *const shift = set.shift;
    int64_t i = 0;
    for (; i + V <= features; i += V) {
        Vector block[V];
        for (int64_t b = 0; b < V; ++b) block[b] = widened(sample[b] + i);
        transpose(block);
        for (int64_t p = 0; p < V; ++p) to[i + p] = block[p] * scale[i + p] + shift[i + p];
    }
    for (; i < features; ++i)
        for (int64_t b = 0; b < V; ++b) to[i][b] = float(sample[b][i]) * scale[i] + shift[i];
}

// Load n <= V samples by their numbers, which are floats.
template <typename Number>
inline void fetch_values(const Images& set, Number number, int64_t n, Vector* to) {
    const float* sample[V];
    for (int64_t b = 0; b < n; ++b) sample[b] = set.values + number(b) * set.features();
    fetch(set, sample, n, to);
}

// Takes slices of samples through a network, with the memory of one thread.
class Worker {
    const Network& net;
    bool in_pairs;  // whether two slices are taken at once: all layers with parameters are linear
    std::vector<Vector*> at;  // input of each layer, then the logits; null where it is the caller's
    std::vector<Vector*> stats;
    std::vector<const Layer*> added;  // by layer: the ADD that takes its input, or null
    Vector *spare, *delta[2], *held;  // held: a copy for ADD, of the input or of a gradient
    int64_t first_with_parameters = 0;

    static bool is_linear(const Network& net) {
        return std::all_of(net.layers, net.layers + net.n_layers, [](const Layer& l) {
            return l.kind == LINEAR || l.kind == RELU || l.kind == FLATTEN;
        });
    }

  public:
    int64_t size = 0;  // of its memory, in registers

    // training: the activations of all layers are kept.
    Worker(const Network& net, bool training, Vector* memory)
        : net(net),
          in_pairs(is_linear(net)),
          at(net.n_layers + 1),
          stats(net.n_layers),
          added(net.n_layers) {
        int64_t most = 0, scratch = 0, largest = 0;
        for (int64_t i = 0; i < net.n_layers; ++i) {
            const Layer& l = net.layers[i];
            most = std::max({most, l.inputs(), l.outputs()});
            if (l.kind == CONV)
                scratch = std::max({scratch, l.channels * l.height * l.padded(),
                                    l.filters * l.out_height * (l.width + l.size - 1)});
            if (l.kind == LINEAR) scratch = std::max(scratch, (l.outputs() + V - 1) / V * V);
            if (l.kind != ADD) continue;
            added[l.other] = &l;
            largest = std::max({largest, l.inputs(), l.outputs()});
        }
        const auto take = [&](int64_t n) {
            return memory + std::exchange(size, size + (in_pairs ? 2 * n : n));
        };
        spare = take(scratch);
        held = take(largest);
        for (Vector*& d : delta) d = take(most);
        bool flip = false;
        for (int64_t i = 0; i < net.n_layers; ++i) {
            const Layer& l = net.layers[i];
            if (l.kind == NORM) stats[i] = take(2 * l.size);
            at[i + 1] = in_place(i) ? at[i] : training ? take(l.outputs()) : delta[flip = !flip];
        }
        while (!has_parameters(first_with_parameters)) ++first_with_parameters;
    }

    // Return how many slices to take at once if n are left.
    int64_t slices(int64_t n) const { return in_pairs ? std::min<int64_t>(2, n) : 1; }

    // Whether `backward` can write the result of a plain SGD step, as linear layers can.
    bool can_step() const { return in_pairs; }

    // Return the logits of so many slices, (slices, classes).
    const Vector* forward(const float* row, const Vector* input, int64_t slices) {
        for (int64_t i = 0; i < net.n_layers; ++i) {
            const Layer& l = net.layers[i];
            const Vector* x = here(i, input);
            const float* p = row + l.offset;
            Vector* y = at[i + 1];
            if (added[i]) std::copy(x, x + l.inputs(), held);
            switch (l.kind) {
                case LINEAR: (slices == 2 ? linear<2> : linear<1>)(l, p, x, y, between(i + 1)); break;
                case CONV: convolution(l, p, x, y, spare); break;
                case RELU:
                    if (!clipped(i + 1) && !between(i)) relu(slices * l.outputs(), x, y);
                    break;
                case POOL: pool(l, x, y, clipped(i)); break;
                case NORM: norm(l, p, x, y, stats[i]); break;
                case PICK: pick(l, x, y); break;
                case MEAN: mean(l, x, y); break;
                case ADD: add(l, x, held, y); break;
                default: break;
            }
        }
        return here(net.n_layers, input);
    }

    // Compute the gradient of the row from that of the logits, after `forward`. more: add it to what
    // is there. `d` is overwritten. lr: write row - lr gradient instead, if `can_step`; or null.
    void backward(const float* row, const Vector* input, Vector* d, float* grad, bool more,
                  int64_t slices, const float* lr) {
        for (int64_t i = net.n_layers - 1, flip = 0; i >= 0; --i) {
            const Layer& l = net.layers[i];
            const Vector *x = here(i, input), *y = here(i + 1, input);
            const float* p = row + l.offset;
            float* g = grad + l.offset;
            Vector* dx = delta[flip];
            const bool needed = i > first_with_parameters;
            switch (l.kind) {
                case LINEAR:
                    (slices == 2 ? linear_weights<2> : linear_weights<1>)(l, x, d, g, more, p, lr,
                                                                          spare);
                    if (!needed) return;
                    (slices == 2 ? linear_input<2> : linear_input<1>)(l, p, d, dx,
                                                                      between(i - 1) ? x : nullptr);
                    break;
                case CONV:
                    convolution_weights(l, x, d, g, more, spare);
                    if (needed) convolution_input(l, p, d, dx, spare);
                    break;
                case RELU:
                    if (!clipped(i + 1) && !between(i)) relu_input(slices * l.outputs(), y, d);
                    continue;
                case POOL: pool_input(l, x, y, d, dx, clipped(i)); break;
                case NORM: norm_back(l, p, x, stats[i], d, g, more); continue;
                case PICK: pick_input(l, d, dx); break;
                case MEAN: mean_input(l, d, dx); break;
                case ADD: std::copy(d, d + l.outputs(), held); continue;
                default: continue;
            }
            if (!needed) return;
            if (added[i]) add_other(*added[i], held, dx);
            d = dx, flip = 1 - flip;
        }
    }

    Vector* first_delta() { return delta[1]; }

  private:
    bool has_parameters(int64_t i) const {
        const int64_t kind = net.layers[i].kind;
        return kind == LINEAR || kind == CONV || kind == NORM;
    }
    // Whether layer i pools and also does the ReLU before it.
    bool clipped(int64_t i) const {
        return i > 0 && i < net.n_layers && net.layers[i].kind == POOL &&
               net.layers[i - 1].kind == RELU && at[i] == at[i - 1];
    }
    // Whether layer i is a ReLU between linear layers, which do its work.
    bool between(int64_t i) const {
        const Layer* const l = net.layers + i;
        return i > 0 && i + 1 < net.n_layers && l->kind == RELU && l[-1].kind == LINEAR &&
               l[1].kind == LINEAR;
    }
    // Flatten changes nothing. ReLU and ADD may overwrite the output of most layers, which do not
    // need it on the way back.
    bool in_place(int64_t i) const {
        const int64_t kind = net.layers[i].kind;
        if (kind != RELU && kind != ADD) return kind == FLATTEN;
        while (i > 0 && net.layers[i - 1].kind == FLATTEN) --i;
        return i > 0 && net.layers[i - 1].kind != RELU && net.layers[i - 1].kind != POOL;
    }
    const Vector* here(int64_t i, const Vector* input) const { return at[i] ? at[i] : input; }
};

// Softmax of a slice: sets d = e^(logits - most) and returns the sum of d.
inline Vector softmax(const Vector* logits, int64_t classes, Vector& most, Vector* d) {
    most = logits[0];
    for (int64_t c = 1; c < classes; ++c) most = logits[c] > most ? logits[c] : most;
    Vector total = {};
    for (int64_t c = 0; c < classes; ++c) total += d[c] = exponential(logits[c] - most);
    return total;
}

// d = weight * the gradient of the cross-entropy by the logits.
inline void cross_entropy_back(const Vector* logits, int64_t classes, Words label, Vector weight,
                               Vector* d) {
    Vector most;
    const Vector share = weight / softmax(logits, classes, most, d);
    for (int32_t c = 0; c < classes; ++c) {
        const Vector part = d[c] * share;
        d[c] = label == c ? part - weight : part;
    }
}

}  // namespace teleport
