// Gradients of logistic regression and least squares, on dense or sparse samples.
//
// All sums are in float64. For models in float32, only the result is rounded.

#pragma once

#include "doubles.hpp"
#include "rows.hpp"
#include "scratch.hpp"

#include <algorithm>

namespace teleport {

// A sparse matrix for each node, in slices of SLICE rows with interleaved entries: native/sliced.py.
struct Sliced {
    const int64_t* first_slice;  // (nodes + 1)
    const int64_t* starts;       // (slices + 1): where their entries begin
    const double* values;
    const int32_t* columns;
};

// weight (the mean over a batch of slope(a^T x, b) a, + l2 x) for each model x.
struct Convex {
    Rows rows;
    int64_t dim, logistic;  // logistic: 1 for log(1 + exp(-b z)), 0 for (z - b)^2 / 2
    double l2;
    const double* values;    // (samples, dim), or the entries of sparse samples
    const int64_t* starts;   // (samples + 1): where their entries begin; null for dense samples
    const int32_t* columns;  // (entries)
    Sliced samples, transposed;  // in place of these three, for full gradients on sparse samples
    const int32_t* features;     // of each row of `transposed`
    const double* targets;       // of each sample, or of each row of `samples`
    const double* weights;   // (nodes)
    const int64_t* shard_starts;  // (nodes + 1): where the samples of each node begin in `shards`
    const int32_t* shards;
    const int64_t* equations_of_node;  // (nodes): an index into `equations`, or -1
    const double* equations;           // (.., dim + 1, dim): A^T A / m, and then -A^T b / m
    const int64_t* node;               // (members)
    int64_t batch;                     // 0 for all samples of the node
    const int32_t* batches;            // (members, batch)
};

// Samples are taken in chunks, so that their second product finds them in the cache, and so that
// the slopes of several registers hide the latency of each other.
constexpr int64_t CHUNK = 64;

constexpr int SLICE = 8;

// Sparse entries are taken in pairs: gathering whole registers is slower.
typedef double Pair __attribute__((vector_size(16), may_alias, aligned(8)));

// Replace n predictions, which fill whole registers, by the derivatives of their losses.
inline void to_slopes(const Convex* a, const double* targets, int64_t n, double* z) {
    for (int64_t i = 0; i < n; i += DOUBLES) {
        const Doubles b = load(targets + i), prediction = load(z + i);
        store(z + i, a->logistic ? -b * logistic(-b * prediction) : prediction - b);
    }
}

// Copy the targets of n samples, and fill their last register with zeros.
inline void gather_targets(const Convex* a, const int32_t* ids, int64_t n, double* targets) {
    store(targets + whole_registers(n) - DOUBLES, Doubles{});
    for (int64_t i = 0; i < n; ++i) targets[i] = a->targets[ids[i]];
}

// Add the gradients of n <= CHUNK dense samples at M models to their totals.
template <int M>
WHOLE void add_dense_chunk(const Convex* a, const int32_t* ids, int64_t n, Padded x, Padded totals) {
    constexpr int64_t PITCH = CHUNK + DOUBLES;  // the last samples also get a whole register
    alignas(64) double targets[CHUNK], predictions[M * PITCH];
    const Padded z{predictions, PITCH};
    const double* samples[CHUNK];
    for (int64_t i = 0; i < n; ++i) samples[i] = a->values + ids[i] * a->dim;
    in_tiles<DOUBLES>(n, [&](int64_t i, auto size) {
        multiply_rows<M, size.value>(samples + i, x, a->dim, z.from(i));
    });
    gather_targets(a, ids, n, targets);
    for (int m = 0; m < M; ++m) to_slopes(a, targets, whole_registers(n), z[m]);
    for (int64_t i = 0; i < n; i += STREAMS)
        add_rows<M>(samples + i, std::min(STREAMS, n - i), z.from(i), a->dim, totals);
}

// The same for sparse samples and one model.
ONCE void add_sparse_chunk(const Convex* a, const int32_t* ids, int64_t n, const double* x,
                           double* __restrict total) {
    alignas(64) double targets[CHUNK], z[CHUNK];
    const double* const values = a->values;
    const int32_t* const columns = a->columns;
    store(z + whole_registers(n) - DOUBLES, Doubles{});
    for (int64_t i = 0; i < n; ++i) {
        const int64_t end = a->starts[ids[i] + 1];
        int64_t e = a->starts[ids[i]];
        Pair sums = {};
        for (; e + 2 <= end; e += 2)
            sums += *(const Pair*)(values + e) * Pair{x[columns[e]], x[columns[e + 1]]};
        z[i] = sums[0] + sums[1] + (e < end ? values[e] * x[columns[e]] : 0);
    }
    gather_targets(a, ids, n, targets);
    to_slopes(a, targets, whole_registers(n), z);
    for (int64_t i = 0; i < n; ++i) {
        const int64_t end = a->starts[ids[i] + 1];
        int64_t e = a->starts[ids[i]];
        for (; e + 2 <= end; e += 2) {
            total[columns[e]] += z[i] * values[e];
            total[columns[e + 1]] += z[i] * values[e + 1];
        }
        if (e < end) total[columns[e]] += z[i] * values[e];
    }
}

// products[r] <- the dot product of x with row r of a slice.
inline void multiply_slice(const Sliced& m, int64_t slice, const double* x, double* products) {
    Pair sums[SLICE / 2] = {};
    for (int64_t e = m.starts[slice], end = m.starts[slice + 1]; e < end; e += SLICE) {
        const Pair* const values = (const Pair*)(m.values + e);
        const int32_t* const columns = m.columns + e;
        UNROLLED for (int r = 0; r < SLICE / 2; ++r)
            sums[r] += values[r] * Pair{x[columns[2 * r]], x[columns[2 * r + 1]]};
    }
    UNROLLED for (int r = 0; r < SLICE / 2; ++r) ((Pair*)products)[r] = sums[r];
}

// Add the gradients of all sparse samples of a node to `total`.
ONCE void add_sliced(const Convex* a, int64_t node, const double* x, double* total) {
    const int64_t first = a->samples.first_slice[node], n = a->samples.first_slice[node + 1] - first;
    double* const z = (double*)scratch<Sliced>(n * SLICE * sizeof(double));
    for (int64_t s = 0; s < n; ++s) multiply_slice(a->samples, first + s, x, z + s * SLICE);
    to_slopes(a, a->targets + first * SLICE, n * SLICE, z);
    const int64_t* const first_slice = a->transposed.first_slice;
    for (int64_t s = first_slice[node]; s < first_slice[node + 1]; ++s) {
        double sums[SLICE];
        multiply_slice(a->transposed, s, z, sums);
        for (int r = 0; r < SLICE; ++r) total[a->features[s * SLICE + r]] += sums[r];
    }
}

// Add the gradients of a member's samples at M models to their totals. Returns what a sum is divided by.
template <int M> int64_t add_gradients(const Convex* a, int64_t member, Padded x, Padded totals) {
    const int64_t node = a->node[member], d = a->dim;
    if (a->equations_of_node[node] >= 0) {
        const double* const hessian = a->equations + a->equations_of_node[node] * (d + 1) * d;
        for (int m = 0; m < M; ++m) {
            std::copy_n(hessian + d * d, d, totals[m]);
            add_transposed_product(hessian, d, x[m], d, totals[m]);
        }
        return 1;
    }
    const int64_t first = a->shard_starts[node], shard_size = a->shard_starts[node + 1] - first;
    if (a->samples.first_slice) {
        for (int m = 0; m < M; ++m) add_sliced(a, node, x[m], totals[m]);
        return shard_size;
    }
    const int64_t n = a->batch ? a->batch : shard_size;
    const int32_t* const ids = a->batch ? a->batches + member * a->batch : a->shards + first;
    for (int64_t i = 0; i < n; i += CHUNK) {
        const int64_t count = std::min(CHUNK, n - i);
        if (!a->starts)
            add_dense_chunk<M>(a, ids + i, count, x, totals);
        else
            for (int m = 0; m < M; ++m) add_sparse_chunk(a, ids + i, count, x[m], totals[m]);
    }
    return n;
}

// Compute the gradients of M rows of one member.
template <class T, int M> void convex_block(const Convex* a, const int64_t* rows) {
    const int64_t d = a->dim, padded = whole_registers(d), member = a->rows.member[rows[0]];
    const Padded x{(double*)scratch<Convex>(2 * M * padded * sizeof(double)), 2 * padded};
    const Padded totals = x.from(padded);
    for (int m = 0; m < M; ++m) {
        std::copy_n(a->rows.model<T>(rows[m]), d, x[m]);
        std::fill(x[m] + d, totals[m] + padded, 0.0);
    }
    const double n = double(add_gradients<M>(a, member, x, totals));
    const double weight = a->weights[a->node[member]], l2 = a->l2;
    for (int m = 0; m < M; ++m) {
        T* const gradient = a->rows.gradient<T>(rows[m]);
        for (int64_t c = 0; c < d; ++c) gradient[c] = T(weight * (totals[m][c] / n + l2 * x[m][c]));
    }
}

ONCE void convex_rows(const Convex* a, const int64_t* rows, int64_t n) {
    constexpr int MODELS = 3;  // there are registers for WIDE_TILE sums, TILE / 2 for each
    const auto member = [&](int64_t i) { return a->rows.member[rows[i]]; };
    for (int64_t first = 0, last; first < n; first = last) {
        for (last = first + 1; last < n && member(last) == member(first);) ++last;
        in_tiles<MODELS>(last - first, [&](int64_t i, auto size) {
            constexpr int M = size.value;
            (a->rows.float64 ? convex_block<double, M> : convex_block<float, M>)(a, rows + first + i);
        });
    }
}

extern "C" void teleport_convex(const Convex* a) {
    const Rows& rows = a->rows;
    in_pieces(mixer->run, rows.threads, rows.n, [&](int64_t, int64_t first, int64_t last) {
        convex_rows(a, rows.order + first, last - first);
    });
}

}  // namespace teleport
