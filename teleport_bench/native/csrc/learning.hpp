// The gradients of networks on the batches of a round, and their scores on a whole data set.
//
// Rows of parameters do not depend on each other: a row's result has the same bits alone, among any
// others and on any number of threads.

#pragma once

#include "activations.hpp"
#include "attention.hpp"
#include "convolution.hpp"
#include "dropout.hpp"
#include "embedding.hpp"
#include "linear.hpp"
#include "losses.hpp"
#include "normalisation.hpp"
#include "pooled_convolution.hpp"
#include "pooling.hpp"
#include "rows.hpp"
#include "samples.hpp"
#include "subnormal.hpp"

#include <numeric>
#include <vector>

namespace teleport {

// Return how many slices a row is evaluated on while its parameters are near.
inline int64_t scored_together(const Network& net) { return net.length ? net.slices_of_pass() : 4; }

// Return the bytes of a thread's memory for gradients on such batches, or for scores.
extern "C" int64_t teleport_space(const Network* net, int64_t features, int64_t batch) {
    const int64_t n = net->n_backward ? net->slices_of(batch) : scored_together(*net);
    const int64_t samples = n * (features + net->n_targets), at_once = std::min(net->slices_of_pass(), n);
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

// Computes the gradients of a call on one thread, row by row. It is the same for all widths of registers.
struct Learner {
    const Gradient& call;
    int64_t thread;
    int64_t loaded = -1;  // the member whose batch is in the thread's memory
    float divisor = 0;    // of the sum of its losses

    bool can_step() const { return call.net->can_step; }

    // grad <- the gradient at x on the batch of a row; with lr, if `can_step`: x - lr gradient.
    void gradient(int64_t row, const float* x, float* grad, const float* lr = nullptr) {
        call.net->learn(*this, row, x, grad, lr);
    }
};

// Return -1 in the lanes of a slice whose loss counts, and 0 in the others.
inline Words counted(const Network& net, Span span, const Vector* targets) {
    return net.length ? (Words)*targets >= 0 : lanes() < int32_t(span.count);
}

// Add to `divisor` what a slice adds to the divisor of the mean loss.
template <class T> inline void add_weights(const Network& net, Span span, const Vector* targets, T& divisor) {
    const Words counts = counted(net, span, targets), labels = (Words)*targets;
    if (!net.divides_by_weights)
        divisor += sum(counts ? splat(1) : Vector{});
    else
        for (int b = 0; b < V; ++b) divisor += counts[b] ? net.loss_constants[labels[b]] : 0.0f;
}

// A batch in the memory of a thread.
class Batch {
    const Gradient& a;
    const Network& net;
    const int64_t features, n;  // n: its slices
    Vector *const input, *const targets, *const memory;
    uint8_t *const cropped, *const masks;

    Span span(int64_t slice) const { return span_of(slice, 0, a.batch, net.length); }

  public:
    Batch(const Gradient& a, int64_t thread)
        : a(a),
          net(*a.net),
          features(a.set->features()),
          n(net.slices_of(a.batch)),
          input((Vector*)(a.memory + thread * a.space)),
          targets(input + n * features),
          memory(targets + n * net.n_targets),
          cropped((uint8_t*)(memory + std::min(net.slices_of_pass(), n) * net.registers)),
          masks(cropped + V * features) {}

    // Load the batch of a member, and return the divisor of the sum of its losses.
    float load(int64_t member) const {
        const int32_t* const choices = a.ids + member * a.stride;
        float divisor = 0;
        for (int64_t s = 0; s < n; ++s) {
            const Span held = span(s);
            const int32_t* const ids = choices + held.sample;
            if (net.length) {
                fetch_tokens(*a.set, *ids, held.position, held.count, input + s, targets + s);
            } else {
                const int32_t* const views = a.views ? ids + a.batch : nullptr;
                fetch_inputs(*a.set, ids, held.count, input + s * features, views, cropped);
                fetch_targets(*a.set, ids, held.count, net.n_targets, targets + s * net.n_targets);
            }
            add_weights(net, held, targets + s * net.n_targets, divisor);
        }
        if (net.n_dropouts) {
            const uint32_t seed = uint32_t(choices[a.stride - 2]) << 31 | choices[a.stride - 1];
            draw_masks(net, seed, a.batch, masks);
        }
        return divisor;
    }

    // As `Learner::gradient`, of the sum of the losses times `share`.
    void gradient(float share, const float* x, float* grad, const float* lr) const {
        const int64_t outputs = net.n_outputs;
        for (int64_t s = 0, many; s < n; s += many) {
            many = std::min(net.slices_of_pass(), n - s);
            const Pass pass{x,    input + s * features, memory, many, masks, a.batch, span(s).sample,
                            grad, s > 0,                s + many == n ? lr : nullptr, net.length,
                            s > 0 ? 0 : a.rows.grad_stride};
            net.run_forward(pass);
            for (int64_t i = s, at = 0; i < s + many; ++i, at += outputs) {
                const Vector* const target = targets + i * net.n_targets;
                const Vector weight = counted(net, span(i), target) ? splat(share) : Vector{};
                net.loss_gradient(pass.at(net.output) + at, outputs, target, weight,
                                  pass.at(net.d_output) + at, net.loss_constants);
            }
            net.run_backward(pass);
        }
    }
};

extern "C" void teleport_learn(Learner& learner, int64_t row, const float* x, float* grad, const float* lr) {
    const Gradient& a = learner.call;
    const FlushToZero flush(!learner.can_step());  // a step must have the bits of the mixing kernel's
    const Batch batch(a, learner.thread);
    const int64_t member = a.rows.member[row];
    if (member != learner.loaded) learner.divisor = batch.load(member);
    learner.loaded = member;
    batch.gradient((a.weights ? a.weights[a.node[member]] : 1.0f) / learner.divisor, x, grad, lr);
}

ONCE void gradient_rows(const Gradient* a, const int64_t* rows, int64_t n, int64_t thread) {
    Learner learner{*a, thread};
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
    double *loss, *right;  // (rows): means over the samples or tokens, from `teleport_score`
    float* outputs;        // (rows, samples or tokens, outputs), from `teleport_outputs`
    int64_t threads;
    char* memory;  // (threads, space)
    int64_t space;
};

// One row's outputs for a slice of a data set.
struct Scored {
    int64_t row, group;  // group: the number of the slices that were scored together
    Span span;
    const Vector *outputs, *targets;
    Vector* spare;  // as many registers as there are outputs
};

inline int64_t groups_of(const Score& a) { return divided_up(a.net->slices_of(a.samples), scored_together(*a.net)); }

// Calls visit(scored) for all rows and slices, on several threads. One thread has all slices of a group.
template <class Visit> inline void predict(const Score& a, Visit visit) {
    const Network& net = *a.net;
    const int64_t features = a.set->features(), n = net.slices_of(a.samples), together = scored_together(net);
    const auto span = [&](int64_t s) { return span_of(s, 0, a.samples, net.length); };
    const auto load = [&](Span held, Vector* input, Vector* targets) {
        if (net.length) return fetch_tokens(*a.set, held.sample, held.position, held.count, input, targets);
        int32_t ids[V];
        std::iota(ids, ids + V, int32_t(held.sample));
        fetch_inputs(*a.set, ids, held.count, input);
        if (targets) fetch_targets(*a.set, ids, held.count, net.n_targets, targets);
    };
    in_pieces(mixer->run, a.threads, groups_of(a), [&](int64_t thread, int64_t begin, int64_t end) {
        const FlushToZero flush(net.length != 0);  // a sharp attention has tiny weights
        Vector* const input = (Vector*)(a.memory + thread * a.space);
        Vector* const targets = input + together * features;
        Vector* const memory = targets + together * net.n_targets;
        for (int64_t group = begin; group < end; ++group) {
            const int64_t first = group * together, in_group = std::min(together, n - first);
            for (int64_t s = 0; s < in_group; ++s)
                load(span(first + s), input + s * features, net.loss ? targets + s * net.n_targets : nullptr);
            for (int64_t row = 0; row < a.rows; ++row)
                for (int64_t s = 0, many; s < in_group; s += many) {
                    many = std::min(net.slices_of_pass(), in_group - s);
                    Pass pass{a.x + row * a.x_stride, input + s * features, memory, many};
                    pass.length = net.length;
                    net.run_forward(pass);
                    for (int64_t i = s; i < s + many; ++i)
                        visit(Scored{row, group, span(first + i),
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

// Sums over samples are taken group by group in order, so that threads do not change them.
extern "C" void teleport_score(const Score* a) {
    struct Sums {
        double loss = 0, divisor = 0;
        int64_t right = 0, count = 0;
    };
    const Network& net = *a->net;
    const int64_t groups = groups_of(*a);
    const bool has_classes = net.length || a->set->labels;
    std::vector<Sums> sums(groups * a->rows);
    predict(*a, [&](const Scored& s) {
        const Vector losses = net.loss(s.outputs, net.n_outputs, s.targets, s.spare, net.loss_constants);
        const Words correct = has_classes ? is_right(s.outputs, net.n_outputs, (Words)*s.targets) : Words{};
        const Words counts = counted(net, s.span, s.targets);
        Sums part = sums[s.group * a->rows + s.row];
        for (int b = 0; b < V; ++b)
            if (counts[b]) part.loss += losses[b], part.right -= correct[b], ++part.count;
        add_weights(net, s.span, s.targets, part.divisor);
        sums[s.group * a->rows + s.row] = part;
    });
    for (int64_t row = 0; row < a->rows; ++row) {
        Sums all;
        for (int64_t group = 0; group < groups; ++group) {
            const Sums& part = sums[group * a->rows + row];
            all.loss += part.loss, all.divisor += part.divisor;
            all.right += part.right, all.count += part.count;
        }
        a->loss[row] = all.loss / all.divisor;
        a->right[row] = double(all.right) / double(all.count);
    }
}

extern "C" void teleport_outputs(const Score* a) {
    const int64_t n = a->net->n_outputs;
    predict(*a, [&](const Scored& s) {
        float* to = a->outputs + (s.row * a->net->lanes_of(a->samples) + s.span.first) * n;
        for (int64_t b = 0; b < s.span.count; ++b)
            for (int64_t i = 0; i < n; ++i) *to++ = s.outputs[i][b];
    });
}

}  // namespace teleport
