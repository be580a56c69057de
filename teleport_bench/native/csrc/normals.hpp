// The float32 normals of NumPy's Generator on Philox, bit for bit, several times as fast: a first try
// of the ziggurat, which one in eighty fails, calls no function.
//
// The ziggurat of 256 layers: Marsaglia and Tsang 2000, with the sign and the layer taken from the same
// 32 bits as the value, as NumPy does.

#pragma once

#include "philox.hpp"

#include <cmath>
#include <cstring>

namespace teleport {

#ifdef __x86_64__
#define TELEPORT_NORMALS 1

class Ziggurat {
    static constexpr double R = 3.6541528853610087963519472518;  // where the tail begins
    int32_t inside[256];  // values below this one lie within the layer above as well
    float width[256], height[256];

    static float uniform(Philox& words) { return float(words.next() >> 8) * (1.0f / 16777216.0f); }

    // The ninth bit is the sign; no branch, as half of all would be taken.
    static float with_sign(float size, uint32_t r) {
        uint32_t bits;
        std::memcpy(&bits, &size, sizeof bits);
        bits |= (r & 256) << 23;
        std::memcpy(&size, &bits, sizeof bits);
        return size;
    }

    // Draw one normal from the word for the first try, and from as many others as it takes.
#ifndef __clang__  // which fuses nothing across statements
    [[gnu::optimize("fp-contract=off")]]
#endif
    [[gnu::noinline]] float one(uint32_t r, Philox& words) const {
        for (;; r = words.next()) {
            const uint32_t layer = r & 255;
            const int32_t value = int32_t(r >> 9);
            const float x = with_sign(float(value) * width[layer], r);
            if (value < inside[layer]) return x;
            if (layer == 0) {
                for (;;) {
                    const float beyond = -float(1 / R) * log1pf(-uniform(words));
                    const float y = -log1pf(-uniform(words));
                    if (y + y > beyond * beyond)
                        return (value >> 8 & 1) ? -(float(R) + beyond) : float(R) + beyond;
                }
            }
            const float part = (height[layer - 1] - height[layer]) * uniform(words);
            if (part + height[layer] < std::exp(-0.5 * x * x)) return x;
        }
    }

  public:
    Ziggurat() {
        using Real = long double;
        const Real r = R, top = Real(1 << 23);
        const auto f = [](Real x) { return std::exp(-x * x / 2); };
        // every layer's area is that of the last one, with the tail
        const Real tail = std::sqrt(std::acos(Real(-1)) / 2) * std::erfc(r / std::sqrt(Real(2)));
        const Real area = r * f(r) + tail;
        Real x = r;
        inside[0] = int32_t(std::lround(r * f(r) / area * top)), inside[1] = 0;
        width[0] = float(area / f(r) / top), height[0] = 1;
        for (int i = 255; i > 0; --i) {
            width[i] = float(x / top), height[i] = float(f(x));
            const Real above = std::sqrt(-2 * std::log(area / x + f(x)));
            if (i > 1) inside[i] = int32_t(std::lround(above / x * top));
            x = above;
        }
    }

    // Write n normals times scale.
    void fill(Philox& words, int64_t n, float scale, float* __restrict out) const {
        while (n > 0) {
            int64_t there = n, i = 0;
            const uint32_t* const r = words.ahead(there);
            for (; i < there; ++i) {  // the first tries, up to one that fails
                const int32_t layer = r[i] & 255, value = int32_t(r[i] >> 9);
                if (value >= inside[layer]) break;
                out[i] = with_sign(float(value) * width[layer], r[i]) * scale;
            }
            words.skip(i), out += i, n -= i;
            if (i < there) *out++ = one(words.next(), words) * scale, --n;
        }
    }
};

#endif

}  // namespace teleport
