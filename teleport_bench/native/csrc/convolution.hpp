// The steps of a convolution, by each algorithm. native/convolutions.py chooses one by the layer's shape.

#pragma once

#include "direct.hpp"
#include "unfolded.hpp"
#include "winograd.hpp"

namespace teleport {

ONCE void bias_gradient(const Layer& l, const Pass& p) {
    const int64_t places = l.out_height * l.out_width;
    for (int64_t f = 0; l.bias != NONE && f < l.filters; ++f) {
        Vector total = {};
        for (int64_t s = 0; s < p.slices; ++s) {
            const Vector* const dy = p.at(l.dy) + (s * l.filters + f) * places;
            total += sum_of(places, [=](int64_t i) { return dy[i]; });
        }
        l.store(p, l.bias + f, total);
    }
}

FORWARD(direct_convolution) { direct_forward(l, p); }
BACKWARD(direct_convolution) { bias_gradient(l, p), direct_backward(l, p); }

#define BY_PRODUCTS(algorithm, ...)                               \
    FORWARD(algorithm) { Products(__VA_ARGS__(l), p).forward(); } \
    BACKWARD(algorithm) { bias_gradient(l, p), Products(__VA_ARGS__(l), p).backward(); }

BY_PRODUCTS(unfolded_convolution, Unfolded)
BY_PRODUCTS(winograd_2_3, Winograd<2, 3>)
BY_PRODUCTS(winograd_4_3, Winograd<4, 3>)
BY_PRODUCTS(winograd_4_5, Winograd<4, 5>)

}  // namespace teleport
