// What compressors are made of.

#pragma once

#include "scratch.hpp"

#include <cstdint>
#include <cstring>

namespace teleport {

// 32 random bits for place i of a row, as `hashed` in compressors/base.py.
inline uint32_t hashed(int64_t key, int64_t i) {
    uint32_t h = uint32_t(key) + uint32_t(i) * 0x9E3779B9u;
    h = (h ^ (h >> 16)) * 0x7FEB352Du;
    h = (h ^ (h >> 15)) * 0x846CA68Bu;
    return h ^ (h >> 16);
}

// The bits of |x|, which are ordered as magnitudes are.
inline uint32_t magnitude(float x) {
    uint32_t bits;
    std::memcpy(&bits, &x, sizeof bits);
    return bits & 0x7FFFFFFFu;
}

// out <- x where the score is among the k largest, of equal ones the first; 0 elsewhere. The k-th
// largest score is found bit by bit: a pass that counts larger ones compares a whole register at once,
// so that twenty of them take a quarter of the time of counting digits.
template <class Score>
void keep_largest(const float* __restrict x, float* __restrict out, int64_t n, int64_t k,
                  Score score) {
    uint32_t* const scores = (uint32_t*)scratch<struct Scores>(n * sizeof(uint32_t));
    for (int64_t i = 0; i < n; ++i) scores[i] = score(i);
    uint32_t last = 0;  // the bits found so far of the k-th largest
    int64_t equal = k;  // so many of those that are equal to it are kept
    for (uint32_t bit = 1u << 31; bit && equal; bit >>= 1) {
        const uint32_t least = last | bit;
        uint32_t count = 0;
        for (int64_t i = 0; i < n; ++i) count += scores[i] >= least;
        if (count >= k) last = least;
        if (count <= k) equal = k - count;
    }
    if (!equal) --last;  // exactly k are as large
    for (int64_t i = 0; i < n; ++i) out[i] = scores[i] > last ? x[i] : 0.0f;
    for (int64_t i = 0; equal; ++i)
        if (scores[i] == last) out[i] = x[i], --equal;
}

}  // namespace teleport
