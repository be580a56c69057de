// The arguments of a mix, and functions for other libraries that mix between loops of their own.

#pragma once

#include "parallel.hpp"

namespace teleport {

// Python mirrors it in backends/cpu.py, with the same fields in the same order.
struct Mix {
    int64_t dtype;  // 0 float32, 1 float64, 2 bfloat16, 3 float16
    int64_t k, width;  // rows of the matrix, columns of x
    const int64_t *indptr, *indices;
    int64_t n_runs;
    const int64_t* runs;
    int64_t n_blocks;
    const int64_t* blocks;
    const void *weights, *x;
    int64_t x_stride;
    const int64_t* source;
    const void* grad;
    int64_t grad_stride;
    void* momentum;
    int64_t momentum_stride;
    const void* lr;
    double beta, decay;
    int64_t nesterov;
    void* out;
    int64_t out_stride;
    const int64_t* target;
    int64_t tile, rows;  // columns of a tile, and the most rows that it may have
    int64_t threads;
    int64_t past;  // 1: write the results past the cache
    int64_t pool;  // 1: on threads of the pool, 0: on those of OpenMP
    int64_t differences;  // 1: as in differences.hpp, without step, source and target
    double least_momentum;  // a smaller magnitude becomes zero; the public operations have 0 here
    const double* betas;    // (k): each row's own beta; null: all have `beta`
};

// What the library's functions return. Python mirrors it in backends/cpu.py.
enum Status { DONE, UNKNOWN_DTYPE, INVALID_ROWS, NO_MEMORY };

struct Mixer {
    Run run;  // a loop on the threads that mix
    int (*mix)(const Mix*);  // returns a Status
    // A float32 mix without source and target in two passes over rows: `step` writes the y of some
    // rows, and `sum` the results of rows whose neighbours have their y. y is aligned memory of
    // `space` bytes, as many for each row. Without a gradient, a row's y is a copy of its x.
    int64_t (*space)(const Mix*);
    void (*step)(const Mix*, void* y, const int64_t* rows, int64_t n);
    void (*sum)(const Mix*, const void* y, const int64_t* rows, int64_t n);
    // The same in one pass where each row is a block: it has no other neighbour.
    void (*alone)(const Mix*, const int64_t* rows, int64_t n);
};

}  // namespace teleport
