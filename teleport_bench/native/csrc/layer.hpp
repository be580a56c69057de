// A network as two lists of layers, forward and backward, which native/plan.py fills.
//
// The samples of a batch are the lanes of a vector register. A *slice* is as many samples as there
// are lanes, and an activation is stored as [slice][feature][lane]. Then activations need no
// shuffling between layers. A *pass* takes some slices of one model through each layer before the next.
//
// In a network of tokens, a sample is a sequence, and its tokens are the lanes. Each sequence begins a
// new slice, and a pass has whole sequences. Only attention and embeddings tell a token from a sample.

#pragma once

#include "vector.hpp"

#include <algorithm>

namespace teleport {

// In place of an offset: there is no such parameter or buffer; the buffer is the network's input.
constexpr int64_t NONE = -1, INPUT = -2;

inline int64_t slices(int64_t lanes) { return (lanes + V - 1) / V; }

// The samples or tokens that a slice holds. Its other lanes only fill it.
struct Span {
    int64_t sample, position;  // of its first lane; without tokens, the position is 0
    int64_t first, count;      // among all samples, or all tokens
};

// Return the span of a slice, if slice 0 begins with sample `first` of `samples`.
inline Span span_of(int64_t slice, int64_t first, int64_t samples, int64_t length) {
    if (!length) {
        const int64_t sample = first + slice * V;
        return {sample, 0, sample, std::min<int64_t>(V, samples - sample)};
    }
    const int64_t sample = first + slice / slices(length), position = slice % slices(length) * V;
    return {sample, position, sample * length + position, std::min<int64_t>(V, length - position)};
}

// One model's pass over some slices. Offsets are those for one slice, and grow with their number.
struct Pass {
    const float* row;     // the parameters
    const Vector* input;  // the samples, which no layer changes
    Vector* memory;       // all other buffers
    int64_t slices;
    const uint8_t* masks = nullptr;  // of dropout, for the whole batch
    int64_t batch = 0, first = 0;    // its size, and the first sample of this pass
    float* grad = nullptr;           // receives the gradient of the parameters
    bool more = false;               // add to what is in grad
    const float* lr = nullptr;       // write row - lr gradient instead of the gradient; or null
    int64_t length = 0;              // as in `Network`
    int64_t cold = 0;                // floats of row and grad that no pass has brought into the cache

    Vector* at(int64_t offset) const {
        if (offset == NONE) return nullptr;
        return offset == INPUT ? const_cast<Vector*>(input) : memory + offset * slices;
    }
    const float* parameter(int64_t offset) const { return offset == NONE ? nullptr : row + offset; }
    float* gradient(int64_t offset) const { return offset == NONE ? nullptr : grad + offset; }

    Span span(int64_t slice) const { return span_of(slice, first, batch, length); }

    // Return the mask of a dropout that comes after so many decisions for each sample or token.
    const uint8_t* mask(int64_t earlier) const { return masks + batch * (length ? length : 1) * earlier; }

    // Return -1 in the lanes of a slice that hold samples of the batch, and 0 in those that only fill it.
    Words samples(int64_t slice) const { return lanes() < int32_t(span(slice).count); }
};

// One step of a pass. `Operation` in native/graph.py describes the fields that both have.
struct Layer {
    void (*run)(const Layer&, const Pass&);
    int64_t channels, height, width;         // of a sample's input
    int64_t filters, out_height, out_width;  // of its output
    int64_t size, stride, padding;           // down the image
    int64_t size_across, stride_across, padding_across;
    int64_t weight, bias, mask;
    int64_t relu_before, relu_after, pooling;
    int64_t again;        // another layer has already written a gradient of the same parameters
    int64_t x, other, y;  // offsets in the memory: the input, a second one, and the output
    int64_t dy, dx;       // the gradients by output and input; dx is NONE if nothing needs it
    int64_t saved, spare;  // what the forward step keeps for the backward one; scratch memory
    float factor, shift;
    const float* constants;

    int64_t inputs() const { return channels * height * width; }
    int64_t outputs() const { return filters * out_height * out_width; }

    // Write the gradient of one parameter, which is given by sample, as `Pass` asks for it.
    void store(const Pass& p, int64_t offset, Vector gradients) const {
        const float total = p.more || again ? p.grad[offset] + sum(gradients) : sum(gradients);
        p.grad[offset] = p.lr ? p.row[offset] - rounded(splat(*p.lr * total))[0] : total;
    }
};

// Define the steps of a kind of layer `l` in a pass `p`. Python finds them by their names.
#define FORWARD(kind) extern "C" void teleport_forward_##kind(const Layer& l, const Pass& p)
#define BACKWARD(kind) extern "C" void teleport_backward_##kind(const Layer& l, const Pass& p)

// One call of dropout.
struct Dropout {
    int64_t features;   // random decisions for each sample or token
    int64_t threshold;  // 2^53 times the probability that a feature is kept
};

struct Learner;

struct Network {
    int64_t n_forward, n_backward;
    const Layer *forward, *backward;
    int64_t n_dropouts;
    const Dropout* dropouts;
    // The loss of each sample of a slice, and its gradient times a weight; see losses.hpp.
    Vector (*loss)(const Vector*, int64_t, const Vector*, Vector*, const float*);
    void (*loss_gradient)(const Vector*, int64_t, const Vector*, Vector, Vector*, const float*);
    const float* loss_constants;
    int64_t divides_by_weights;    // of the batch's classes, the first constants; not by its size
    int64_t n_outputs, n_targets;  // of a sample or token
    int64_t output, d_output;      // offsets in the memory: the outputs, and their gradient
    int64_t registers;             // the size of the memory for one slice
    int64_t slices;                // at most so many are taken at once; or so many sequences
    int64_t can_step;              // whether all backward steps obey `Pass::lr`
    int64_t length;                // the tokens of a sample; 0 if it has features instead
    // `teleport_learn` of the library that has these layers, whose registers may be narrower than ours.
    void (*learn)(Learner&, int64_t row, const float* x, float* grad, const float* lr);

    int64_t slices_of(int64_t samples) const {
        return length ? samples * teleport::slices(length) : teleport::slices(samples);
    }
    int64_t slices_of_pass() const { return length ? slices_of(slices) : slices; }
    int64_t lanes_of(int64_t samples) const { return length ? samples * length : samples; }

    void run_forward(const Pass& p) const {
        for (const Layer* l = forward; l < forward + n_forward; ++l) l->run(*l, p);
    }
    void run_backward(const Pass& p) const {
        for (const Layer* l = backward; l < backward + n_backward; ++l) l->run(*l, p);
    }
};

}  // namespace teleport
