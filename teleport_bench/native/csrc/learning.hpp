// The gradients of networks on the batches of a round, and their scores on a whole data set.

#pragma once

#include "network.hpp"
#include "rows.hpp"

namespace teleport {

inline int64_t slices(int64_t samples) { return (samples + V - 1) / V; }

constexpr int64_t SLICES = 4;  // slices that a row is evaluated on while its parameters are near

// Return the bytes of a thread's memory for gradients and scores.
extern "C" int64_t teleport_space(const Network* net, int64_t features, int64_t batch) {
    const int64_t batches = slices(batch) * (features + 1) + features;
    const int64_t training = Worker(*net, true, nullptr).size + batches;
    const int64_t scoring = Worker(*net, false, nullptr).size + SLICES * features;
    constexpr int64_t PAGE = 4096;  // within which a core would prefetch another thread's memory
    return (std::max(training, scoring) * int64_t(sizeof(Vector)) / PAGE + 2) * PAGE;
}

struct Gradient {
    Rows rows;
    const Network* net;
    const Images* set;
    const int32_t* ids;  // (members, batch); with views (members, 2, batch), the samples first
    int64_t batch, views;
    const int64_t* node;   // (members)
    const float* weights;  // of the nodes' functions; null: all 1
    char* memory;          // (threads, space)
    int64_t space;
};

// Computes the gradients of a call on one thread, row by row.
class Learner {
    const Gradient& a;
    const int64_t features, n;  // n: slices of a batch
    Vector* const input;
    Words* const labels;
    Worker worker;
    int64_t loaded = -1;  // the member whose batch is in `input`

    void load(int64_t member) {
        const Images& set = *a.set;
        const int32_t* ids = a.ids + member * (a.views ? 2 : 1) * a.batch;
        uint8_t* const views = (uint8_t*)(labels + n + worker.size);
        for (int64_t s = 0; s < n; ++s, ids += V) {
            const int64_t count = std::min<int64_t>(V, a.batch - s * V);
            for (int64_t b = 0; b < V; ++b) labels[s][b] = set.labels[ids[std::min(b, count - 1)]];
            if (!set.pixels) {
                fetch_values(set, [&](int64_t b) { return ids[b]; }, count, input + s * features);
                continue;
            }
            const uint8_t* sample[V];
            for (int64_t b = 0; b < count; ++b) {
                sample[b] = set.pixels + ids[b] * features;
                if (!a.views) continue;
                view(set, sample[b], ids[a.batch + b], views + b * features);
                sample[b] = views + b * features;
            }
            fetch(set, sample, count, input + s * features);
        }
        loaded = member;
    }

  public:
    Learner(const Gradient& a, int64_t thread)
        : a(a),
          features(a.set->features()),
          n(slices(a.batch)),
          input((Vector*)(a.memory + thread * a.space)),
          labels((Words*)(input + n * features)),
          worker(*a.net, true, (Vector*)(labels + n)) {}

    bool can_step() const { return worker.can_step(); }

    // grad <- the gradient at x on the batch of a row. lr: as in `Worker::backward`.
    ONCE void gradient(int64_t row, const float* x, float* grad, const float* lr = nullptr) {
        const int64_t member = a.rows.member[row], classes = a.net->classes;
        if (member != loaded) load(member);
        const float share = (a.weights ? a.weights[a.node[member]] : 1.0f) / a.batch;
        for (int64_t s = 0, many; s < n; s += many) {
            many = worker.slices(n - s);
            const Vector* const logits = worker.forward(x, input + s * features, many);
            Vector* const d = worker.first_delta();
            for (int64_t i = s, at = 0; i < s + many; ++i, at += classes) {
                const Vector weight = lanes() < int32_t(a.batch - i * V) ? splat(share) : Vector{};
                cross_entropy_back(logits + at, classes, labels[i], weight, d + at);
            }
            worker.backward(x, input + s * features, d, grad, s > 0, many,
                            s + many == n ? lr : nullptr);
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
    double *loss, *right;  // (rows): sums over the samples
    int64_t threads;
    char* memory;  // (threads, space)
    int64_t space;
};

// Sums over samples are taken slice by slice in order, so that threads do not change them.
extern "C" void teleport_score(const Score* a) {
    const Network& net = *a->net;
    const Images& set = *a->set;
    const int64_t features = set.features(), n = slices(a->samples);
    std::vector<double> loss(n * a->rows), right(n * a->rows);
    const int64_t groups = (n + SLICES - 1) / SLICES;
    in_pieces(mixer->run, a->threads, groups, [&](int64_t thread, int64_t begin, int64_t end) {
        Vector* const input = (Vector*)(a->memory + thread * a->space);
        Worker worker(net, false, input + SLICES * features);
        std::vector<Vector> spare(net.classes);
        for (int64_t group = begin; group < end; ++group) {
            const int64_t first = group * SLICES, last = std::min(first + SLICES, n);
            for (int64_t s = first; s < last; ++s) {
                const int64_t count = std::min<int64_t>(V, a->samples - s * V);
                Vector* const to = input + (s - first) * features;
                if (!set.pixels) {
                    fetch_values(set, [&](int64_t b) { return s * V + b; }, count, to);
                    continue;
                }
                const uint8_t* sample[V];
                for (int64_t b = 0; b < count; ++b)
                    sample[b] = set.pixels + (s * V + b) * features;
                fetch(set, sample, count, to);
            }
            for (int64_t row = 0; row < a->rows; ++row)
                for (int64_t s = first, many; s < last; s += many) {
                    many = worker.slices(last - s);
                    const Vector* logits = worker.forward(a->x + row * a->x_stride,
                                                          input + (s - first) * features, many);
                    for (int64_t i = s; i < s + many; ++i, logits += net.classes) {
                        Vector most;
                        const Vector total = softmax(logits, net.classes, most, spare.data());
                        double& l = loss[i * a->rows + row];
                        double& r = right[i * a->rows + row];
                        const int64_t count = std::min<int64_t>(V, a->samples - i * V);
                        for (int64_t b = 0; b < count; ++b) {
                            const int64_t label = set.labels[i * V + b];
                            const float own = logits[label][b];
                            l += std::log(total[b]) + (most[b] - own);
                            bool found = own == most[b];  // the first of equal logits is the answer
                            for (int64_t c = 0; c < label; ++c) found &= logits[c][b] < own;
                            r += found;
                        }
                    }
                }
        }
    });
    for (int64_t row = 0; row < a->rows; ++row) {
        a->loss[row] = a->right[row] = 0;
        for (int64_t s = 0; s < n; ++s) {
            a->loss[row] += loss[s * a->rows + row];
            a->right[row] += right[s * a->rows + row];
        }
    }
}

}  // namespace teleport
