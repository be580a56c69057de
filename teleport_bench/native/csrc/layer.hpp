// Networks as tables of layers, which native/chain.py fills.

#pragma once

#include "vector.hpp"

#include <algorithm>
#include <vector>

namespace teleport {

enum Kind : int64_t { LINEAR, CONV, RELU, POOL, NORM, FLATTEN, PICK, MEAN, ADD };

// One layer; an activation is channels x height x width features. PICK takes every size-th place.
// ADD adds the input of another layer, a convolution, to its own: every size-th place of it, to the
// channels in the middle.
struct Layer {
    int64_t kind;
    int64_t channels, height, width;              // of its input; ADD: of the other's
    int64_t filters, out_height, out_width;       // of its output
    int64_t size, padding;                        // of kernel or window; NORM: groups
    int64_t other;                                // ADD: which layer
    int64_t offset;                               // of its parameters in the row

    int64_t inputs() const { return channels * height * width; }
    int64_t outputs() const { return filters * out_height * out_width; }
    int64_t padded() const { return width + 2 * padding; }
};

struct Network {
    int64_t n_layers;
    const Layer* layers;
    int64_t n_params, classes;
};

}  // namespace teleport
