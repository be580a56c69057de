// The gradients of networks on the batches of a round, and their scores on a whole data set.
//
// Rows of parameters do not depend on each other: a row's result has the same bits alone, among any
// others and on any number of threads.

#pragma once

#include "activations.hpp"
#include "convolution.hpp"
#include "dropout.hpp"
#include "linear.hpp"
#include "losses.hpp"
#include "normalisation.hpp"
#include "pooling.hpp"
#include "rows.hpp"
#include "samples.hpp"

#include <numeric>
#include <vector>

namespace teleport {

inline int64_t slices(int64_t samples) { return (samples + V - 1) / V; }

constexpr int64_t SLICES = 4;  // slices that a row is evaluated on while its parameters are near

// Return the bytes of a thread's memory for gradients on such batches, or for scores.
extern "C" int64_t teleport_space(const Network* net, int64_t features, int64_t batch) {
    const int64_t samples = std::max(slices(batch), SLICES) * (features + net->n_targets);
    const int64_t at_once = std::min(net->slices, net->n_backward ? slices(batch) : SLICES);
    const int64_t registers = at_once * net->registers + samples + features + net->n_outputs;
    const int64_t bytes = registers * int64_t(sizeof(Vector)) + mask_bytes(*net, batch);
    constexpr int64_t PAGE = 4096;  // within which a core would prefetch another thread's memory
    return (bytes / PAGE + 2) * PAGE;
}

// The gradient of `size` parameters that no layer uses.
BACKWARD(unused) {
    float* const gradient = p.gradient(l.weight);
    if (p.lr)
        std::copy_n(p.parameter(l.weight), l.size, gradient);
    else
        std::fill_n(gradient, l.size, 0.0f);
}

struct Gradient {
    Rows rows;
    const Network* net;
    const Images* set;
    // (members, stride): the batch's samples; then their views, if any; and last, if the network has
    // dropout, the upper and the lower 31 bits of its seed
    const int32_t* ids;
    int64_t stride, batch, views;
    const int64_t* node;   // (members)
    const float* weights;  // of the nodes' functions; null: all 1
    char* memory;          // (threads, space)
    int64_t space;
};

// Computes the gradients of a call on one thread, row by row.
class Learner {
    const Gradient& a;
    const Network& net;
    const int64_t features, n;  // n: slices of a batch
    Vector *const input, *const targets, *const memory;
    uint8_t *const cropped, *const masks;
    int64_t loaded = -1;  // the member whose batch is in `input`
    float divisor = 0;    // of the sum of its losses

    void load(int64_t member) {
        const int32_t* const choices = a.ids + member * a.stride;
        for (int64_t s = 0; s < n; ++s) {
            const int32_t* const ids = choices + s * V;
            const int64_t count = std::min<int64_t>(V, a.batch - s * V);
            const int32_t* const views = a.views ? ids + a.batch : nullptr;
            fetch_inputs(*a.set, ids, count, input + s * features, views, cropped);
            fetch_targets(*a.set, ids, count, net.n_targets, targets + s * net.n_targets);
        }
        if (net.n_dropouts) {
            const uint32_t seed = uint32_t(choices[a.stride - 2]) << 31 | choices[a.stride - 1];
            draw_masks(net, seed, a.batch, masks);
        }
        divisor = net.divides_by_weights ? 0 : float(a.batch);
        for (int64_t b = 0; net.divides_by_weights && b < a.batch; ++b)
            divisor += net.loss_constants[a.set->labels[choices[b]]];
        loaded = member;
    }

  public:
    Learner(const Gradient& a, int64_t thread)
        : a(a),
          net(*a.net),
          features(a.set->features()),
          n(slices(a.batch)),
          input((Vector*)(a.memory + thread * a.space)),
          targets(input + n * features),
          memory(targets + n * net.n_targets),
          cropped((uint8_t*)(memory + std::min(net.slices, n) * net.registers)),
          masks(cropped + V * features) {}

    bool can_step() const { return net.can_step; }

    // grad <- the gradient at x on the batch of a row; with lr, if `can_step`: x - lr gradient.
    ONCE void gradient(int64_t row, const float* x, float* grad, const float* lr = nullptr) {
        const int64_t member = a.rows.member[row], outputs = net.n_outputs;
        if (member != loaded) load(member);
        const float share = (a.weights ? a.weights[a.node[member]] : 1.0f) / divisor;
        for (int64_t s = 0, many; s < n; s += many) {
            many = std::min(net.slices, n - s);
            const Pass pass{x,    input + s * features, memory, many, masks, a.batch, s * V,
                            grad, s > 0,                s + many == n ? lr : nullptr};
            net.run_forward(pass);
            for (int64_t i = s, at = 0; i < s + many; ++i, at += outputs) {
                const Vector weight = pass.samples(i - s) ? splat(share) : Vector{};
                net.loss_gradient(pass.at(net.output) + at, outputs, targets + i * net.n_targets,
                                  weight, pass.at(net.d_output) + at, net.loss_constants);
            }
            net.run_backward(pass);
        }
    }
};

ONCE void gradient_rows(const Gradient* a, const int64_t* rows, int64_t n, int64_t thread) {
    Learner learner(*a, thread);
    const Rows& r = a->rows;
    for (const int64_t* row = rows; row < rows + n; ++row)
        learner.gradient(*row, r.x + *row * r.x_stride, r.grad + *row * r.grad_stride);
}

extern "C" void teleport_gradient(const Gradient* a) {
    const Rows& rows = a->rows;
    in_pieces(mixer->run, rows.threads, rows.n, [&](int64_t thread, int64_t first, int64_t last) {
        gradient_rows(a, rows.order + first, last - first, thread);
    });
}

struct Score {
    int64_t rows;
    const float* x;
    int64_t x_stride;
    const Network* net;
    const Images* set;
    int64_t samples;
    double *loss, *right;  // (rows): sums over the samples, from `teleport_score`
    float* outputs;        // (rows, samples, outputs), from `teleport_outputs`
    int64_t threads;
    char* memory;  // (threads, space)
    int64_t space;
};

// One row's outputs for a slice of a data set.
struct Scored {
    int64_t row, slice, count;  // count: the samples of the slice
    const Vector *outputs, *targets;
    Vector* spare;  // as many registers as there are outputs
};

// Calls visit(scored) for all rows and slices, on several threads.
template <class Visit> inline void predict(const Score& a, Visit visit) {
    const Network& net = *a.net;
    const int64_t features = a.set->features(), n = slices(a.samples);
    const int64_t groups = (n + SLICES - 1) / SLICES;
    const auto samples_of = [&](int64_t s) { return std::min<int64_t>(V, a.samples - s * V); };
    in_pieces(mixer->run, a.threads, groups, [&](int64_t thread, int64_t begin, int64_t end) {
        Vector* const input = (Vector*)(a.memory + thread * a.space);
        Vector* const targets = input + SLICES * features;
        Vector* const memory = targets + SLICES * net.n_targets;
        for (int64_t first = begin * SLICES; first < end * SLICES; first += SLICES) {
            const int64_t in_group = std::min(SLICES, n - first);
            for (int64_t s = 0; s < in_group; ++s) {
                int32_t ids[V];
                std::iota(ids, ids + V, int32_t((first + s) * V));
                const int64_t count = samples_of(first + s);
                fetch_inputs(*a.set, ids, count, input + s * features);
                if (net.loss) fetch_targets(*a.set, ids, count, net.n_targets, targets + s * net.n_targets);
            }
            for (int64_t row = 0; row < a.rows; ++row)
                for (int64_t s = 0, many; s < in_group; s += many) {
                    many = std::min(net.slices, in_group - s);
                    const Pass pass{a.x + row * a.x_stride, input + s * features, memory, many};
                    net.run_forward(pass);
                    for (int64_t i = s; i < s + many; ++i)
                        visit(Scored{row, first + i, samples_of(first + i),
                                     pass.at(net.output) + (i - s) * net.n_outputs,
                                     targets + i * net.n_targets, pass.at(net.registers)});
                }
        }
    });
}

// Return -1 for the samples whose class has the largest output, or the first of equal ones; else 0.
inline Words is_right(const Vector* outputs, int64_t n, Words label) {
    Vector most = outputs[0];
    Words answer = {};
    for (int32_t c = 1; c < n; ++c) {
        answer = outputs[c] > most ? c + Words{} : answer;
        most = outputs[c] > most ? outputs[c] : most;
    }
    return (answer == label) & (most == most);
}

// Sums over samples are taken slice by slice in order, so that threads do not change them.
extern "C" void teleport_score(const Score* a) {
    const Network& net = *a->net;
    const int64_t n = slices(a->samples);
    std::vector<double> loss(n * a->rows), right(n * a->rows);
    predict(*a, [&](const Scored& s) {
        const Vector losses = net.loss(s.outputs, net.n_outputs, s.targets, s.spare, net.loss_constants);
        const Words correct =
            a->set->labels ? is_right(s.outputs, net.n_outputs, (Words)*s.targets) : Words{};
        double total = 0;
        int64_t n_correct = 0;
        for (int64_t b = 0; b < s.count; ++b) total += losses[b], n_correct -= correct[b];
        loss[s.slice * a->rows + s.row] = total;
        right[s.slice * a->rows + s.row] = double(n_correct);
    });
    for (int64_t row = 0; row < a->rows; ++row) {
        a->loss[row] = a->right[row] = 0;
        for (int64_t s = 0; s < n; ++s) {
            a->loss[row] += loss[s * a->rows + row];
            a->right[row] += right[s * a->rows + row];
        }
    }
}

extern "C" void teleport_outputs(const Score* a) {
    const int64_t n = a->net->n_outputs;
    predict(*a, [&](const Scored& s) {
        float* to = a->outputs + (s.row * a->samples + s.slice * V) * n;
        for (int64_t b = 0; b < s.count; ++b)
            for (int64_t i = 0; i < n; ++i) *to++ = s.outputs[i][b];
    });
}

}  // namespace teleport
