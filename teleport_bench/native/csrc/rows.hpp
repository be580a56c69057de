// The rows whose gradients a call computes, and the threads that compute them.

#pragma once

#include "mixing.hpp"

namespace teleport {

// Rows that share their random choices follow each other in `order`; `member` names these choices.
struct Rows {
    int64_t n;
    const int64_t *order, *member;
    const float* x;
    int64_t x_stride;
    float* grad;
    int64_t grad_stride;
    int64_t threads;
};

static const Mixer* mixer = nullptr;  // by the kernel library: one pool of threads for both

}  // namespace teleport
