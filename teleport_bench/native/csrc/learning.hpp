// The gradients of networks on the batches of a round, and their scores on a whole data set.

#pragma once

#include "network.hpp"
#include "rows.hpp"

namespace teleport {

inline int64_t slices(int64_t samples) { return (samples + V - 1) / V; }

inline int64_t training_space(const Network& net, int64_t features, int64_t batch) {
    return Worker(net, true, nullptr).size + slices(batch) * features;
}

constexpr int64_t SLICES = 4;  // slices that a row is evaluated on while its parameters are near

inline int64_t scoring_space(const Network& net, int64_t features) {
    return Worker(net, false, nullptr).size + SLICES * features;
}

struct Gradient {
    Rows rows;
    const Network* net;
    const Images* set;
    const int32_t* ids;  // (members, batch); with views (members, 2, batch), the samples first
    int64_t batch, views;
    const int64_t* node;   // (members)
    const float* weights;  // of the nodes' functions; null: all 1
    Vector* memory;        // (threads, teleport_space)
};

extern "C" int64_t teleport_space(const Network* net, int64_t features, int64_t batch) {
    return std::max(training_space(*net, features, batch), scoring_space(*net, features)) *
           int64_t(sizeof(Vector));
}

ONCE static void gradient_rows(const Gradient* a, const int64_t* rows, int64_t n_rows,
                               int64_t thread) {
    const Network& net = *a->net;
    const Images& set = *a->set;
    const int64_t features = set.features(), n = slices(a->batch);
    const int64_t space = training_space(net, features, a->batch);
    Vector* const input = a->memory + thread * space;
    Worker worker(net, true, input + n * features);
    std::vector<int32_t> labels(n * V);
    std::vector<uint8_t> views(a->views ? V * features : 0);
    for (int64_t i = 0; i < n_rows; ++i) {
        const int64_t row = rows[i], member = a->rows.member[row];
        const bool fresh = i == 0 || member != a->rows.member[rows[i - 1]];
        const int32_t* const ids = a->ids + member * (a->views ? 2 : 1) * a->batch;
        const float* const x = a->rows.x + row * a->rows.x_stride;
        for (int64_t s = 0; fresh && s < n; ++s) {
            const int64_t count = std::min<int64_t>(V, a->batch - s * V);
            Vector* const samples = input + s * features;
            const uint8_t* sample[V];
            for (int64_t b = 0; b < count && set.pixels; ++b) {
                sample[b] = set.pixels + ids[s * V + b] * features;
                if (!a->views) continue;
                uint8_t* const to = &views[b * features];
                view(set, sample[b], ids[a->batch + s * V + b], to);
                sample[b] = to;
            }
            if (set.pixels)
                fetch(set, sample, count, samples);
            else
                fetch_values(set, [&](int64_t b) { return ids[s * V + b]; }, count, samples);
            for (int64_t b = 0; b < V; ++b)
                labels[s * V + b] = set.labels[ids[s * V + std::min(b, count - 1)]];
        }
        float* const grad = a->rows.grad + row * a->rows.grad_stride;
        const float share = (a->weights ? a->weights[a->node[member]] : 1.0f) / a->batch;
        for (int64_t s = 0, many; s < n; s += many) {
            many = worker.slices(n - s);
            const Vector* const logits = worker.forward(x, input + s * features, many);
            Vector* const d = worker.first_delta();
            for (int64_t i = s; i < s + many; ++i) {
                Vector weight;
                for (int64_t b = 0; b < V; ++b)
                    weight[b] = i * V + b < a->batch ? share : 0.0f;
                const int64_t at = (i - s) * net.classes;
                cross_entropy_back(logits + at, net.classes, &labels[i * V], weight, d + at);
            }
            worker.backward(x, input + s * features, d, grad, s > 0, many);
        }
    }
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
    Vector* memory;
};

// Sums over samples are taken slice by slice in order, so that threads do not change them.
extern "C" void teleport_score(const Score* a) {
    const Network& net = *a->net;
    const Images& set = *a->set;
    const int64_t features = set.features(), n = slices(a->samples);
    const int64_t space = scoring_space(net, features);
    std::vector<double> loss(n * a->rows), right(n * a->rows);
    const int64_t groups = (n + SLICES - 1) / SLICES;
    in_pieces(mixer->run, a->threads, groups, [&](int64_t thread, int64_t begin, int64_t end) {
        Vector* const input = a->memory + thread * space;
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
