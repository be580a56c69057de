// Layers that compute each number on its own, sums and products of activations, and selections.
//
// To add an activation function, write an ACTIVATION below, and name it in the table of
// native/torch_functions.py.

#pragma once

#include "functions.hpp"
#include "layer.hpp"

namespace teleport {

// The value of a function, and its derivative.
struct Tangent {
    Vector value, slope;
};

// The forward step keeps the derivative, so that all functions have the same backward step.
template <Tangent function(const Layer&, Vector)>
WHOLE void activate(const Layer& layer, const Pass& p) {
    const Layer l = layer;  // a copy, which stores cannot change
    const int64_t n = p.slices * l.inputs();
    const Vector* const x = p.at(l.x);
    Vector *const y = p.at(l.y), *const slope = p.at(l.saved);
    if (!slope) {
        for (int64_t i = 0; i < n; ++i) y[i] = function(l, x[i]).value;
        return;
    }
    for (int64_t i = 0; i < n; ++i) {
        const Tangent tangent = function(l, x[i]);
        y[i] = tangent.value;
        slope[i] = tangent.slope;
    }
}

ONCE void multiply_by_slope(const Layer& l, const Pass& p) {
    const Vector *const dy = p.at(l.dy), *const slope = p.at(l.saved);
    Vector* const dx = p.at(l.dx);
    for (int64_t i = 0, n = p.slices * l.inputs(); i < n; ++i) dx[i] = dy[i] * slope[i];
}

// Begin a function that returns the `Tangent` at `x`; the layer `l` has its options.
#define ACTIVATION(kind)                                   \
    inline Tangent kind##_at(const Layer& l, Vector x);    \
    FORWARD(kind) { activate<kind##_at>(l, p); }           \
    BACKWARD(kind) { multiply_by_slope(l, p); }            \
    inline Tangent kind##_at([[maybe_unused]] const Layer& l, Vector x)

ACTIVATION(affine) { return {x * l.factor + l.shift, splat(l.factor)}; }

ACTIVATION(leaky_relu) {
    const Vector slope = x > 0 ? splat(1) : splat(l.factor);
    return {x * slope, slope};
}

ACTIVATION(tanh) {
    const Vector y = hyperbolic_tangent(x);
    return {y, 1.0f - y * y};
}

ACTIVATION(sigmoid) {
    const Vector y = logistic(x);
    return {y, y * (1.0f - y)};
}

ACTIVATION(silu) {
    const Vector gate = logistic(x);
    return {x * gate, gate * (1.0f + x * (1.0f - gate))};
}

ACTIVATION(gelu) {
    const Vector density = 0.398942280f * exponential(-0.5f * x * x);
    const Vector gate = normal_distribution(x, density);
    return {x * gate, gate + x * density};
}

// GELU with approximate="tanh", by (1 + tanh(u)) / 2 = logistic(2 u).
ACTIVATION(gelu_tanh) {
    constexpr float LINEAR = 2 * 0.797884561f, CUBIC = LINEAR * 0.044715f;
    const Vector gate = logistic(x * (LINEAR + CUBIC * x * x));
    return {x * gate, gate + x * gate * (1.0f - gate) * (LINEAR + 3 * CUBIC * x * x)};
}

// x to the power `factor`, which is 0.5, -0.5 or -1. The slope at 0 is infinite; with `size`, it is 0,
// as that of torch's norms.
FORWARD(power) {
    const int64_t n = l.inputs();
    const Vector* const x = p.at(l.x);
    Vector *const y = p.at(l.y), *const slope = p.at(l.saved);
    for (int64_t s = 0; s < p.slices; ++s)
        for (int64_t i = s * n; i < (s + 1) * n; ++i) {
            // An infinity in a lane that only fills the slice would turn the summed gradients into NaN.
            const Vector base = slope ? (p.samples(s) ? x[i] : splat(1)) : x[i];
            const Vector magnitude = l.factor == -1 ? base : root(base);
            y[i] = l.factor > 0 ? magnitude : 1.0f / magnitude;
            if (!slope) continue;
            slope[i] = l.factor > 0 ? 0.5f / magnitude : l.factor * y[i] / base;
            if (l.size) slope[i] = base == 0 ? Vector{} : slope[i];
        }
}

BACKWARD(power) { multiply_by_slope(l, p); }

// ReLU keeps no derivative, since its output shows it.
FORWARD(relu) {
    const Vector* const x = p.at(l.x);
    Vector* const y = p.at(l.y);
    for (int64_t i = 0, n = p.slices * l.inputs(); i < n; ++i) y[i] = positive(x[i]);
}

BACKWARD(relu) {
    const Vector *const y = p.at(l.y), *const dy = p.at(l.dy);
    Vector* const dx = p.at(l.dx);
    for (int64_t i = 0, n = p.slices * l.inputs(); i < n; ++i) dx[i] = passed(y[i], dy[i]);
}

// Each feature has its own constant factor and shift. All factors come first.
FORWARD(affine_by_feature) {
    const int64_t n = l.inputs();
    const Vector* x = p.at(l.x);
    Vector* y = p.at(l.y);
    for (int64_t s = 0; s < p.slices; ++s, x += n, y += n)
        for (int64_t i = 0; i < n; ++i) y[i] = x[i] * l.constants[i] + l.constants[n + i];
}

BACKWARD(affine_by_feature) {
    const int64_t n = l.inputs();
    const Vector* dy = p.at(l.dy);
    Vector* dx = p.at(l.dx);
    for (int64_t s = 0; s < p.slices; ++s, dy += n, dx += n)
        for (int64_t i = 0; i < n; ++i) dx[i] = dy[i] * l.constants[i];
}

// A sum has no backward step: both terms have the gradient of the result.
FORWARD(add) {
    const Vector *const x = p.at(l.x), *const other = p.at(l.other);
    Vector* const y = p.at(l.y);
    for (int64_t i = 0, n = p.slices * l.inputs(); i < n; ++i) y[i] = x[i] + other[i];
}

// The backward steps of a product are products too.
FORWARD(multiply) {
    const Vector *const x = p.at(l.x), *const other = p.at(l.other);
    Vector* const y = p.at(l.y);
    for (int64_t i = 0, n = p.slices * l.inputs(); i < n; ++i) y[i] = x[i] * other[i];
}

// Output i is input number constants[i], or zero if that is NONE.
FORWARD(select) {
    const int64_t inputs = l.inputs(), outputs = l.outputs();
    const float* const source = l.constants;
    const Vector* x = p.at(l.x);
    Vector* y = p.at(l.y);
    for (int64_t s = 0; s < p.slices; ++s, x += inputs, y += outputs)
        for (int64_t i = 0; i < outputs; ++i) y[i] = source[i] < 0 ? Vector{} : x[int64_t(source[i])];
}

BACKWARD(select) {
    const int64_t inputs = l.inputs(), outputs = l.outputs();
    const float* const source = l.constants;
    const Vector* dy = p.at(l.dy);
    Vector* dx = p.at(l.dx);
    std::fill_n(dx, p.slices * inputs, Vector{});
    for (int64_t s = 0; s < p.slices; ++s, dx += inputs, dy += outputs)
        for (int64_t i = 0; i < outputs; ++i)
            if (source[i] >= 0) dx[int64_t(source[i])] += dy[i];
}

}  // namespace teleport
