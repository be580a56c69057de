// What compressors are made of.

#pragma once

#include "scratch.hpp"
#include "vector.hpp"

#include <algorithm>
#include <array>
#include <cstdint>
#include <cstring>

namespace teleport {

typedef uint32_t Scores __attribute__((vector_size(VECTOR_BYTES), may_alias));

// 32 random bits for place i of a row, as `hashed` in compressors/base.py. i: uint32_t or Scores.
template <class Place> inline Place hashed(int64_t key, Place i) {
    Place h = uint32_t(key) + i * 0x9E3779B9u;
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

// Write the scores of the chosen lanes one after the other, and return how many they are. A whole
// register at `to` may be overwritten.
inline int64_t append(uint32_t* to, Scores scores, Words chosen) {
#if defined(__AVX512F__)
    const __mmask16 mask = _mm512_test_epi32_mask((__m512i)chosen, (__m512i)chosen);
    _mm512_storeu_si512(to, _mm512_maskz_compress_epi32(mask, (__m512i)scores));
    return __builtin_popcount(mask);
#elif defined(__AVX2__)
    static constexpr auto LANES_OF = [] {  // the set bits of each mask, a byte for each
        std::array<uint64_t, 256> table{};
        for (int mask = 0; mask < 256; ++mask)
            for (int lane = 7; lane >= 0; --lane)
                if (mask >> lane & 1) table[mask] = table[mask] << 8 | lane;
        return table;
    }();
    const int mask = _mm256_movemask_ps((__m256)chosen);
    const __m256i order = _mm256_cvtepu8_epi32(_mm_loadl_epi64((const __m128i*)&LANES_OF[mask]));
    _mm256_storeu_si256((__m256i*)to, _mm256_permutevar8x32_epi32((__m256i)scores, order));
    return __builtin_popcount(mask);
#else
    int64_t count = 0;
    for (int lane = 0; lane < V; ++lane) to[count] = scores[lane], count -= chosen[lane];
    return count;
#endif
}

// The largest scores are those above `score`, and the first `equal` of those that have it.
struct Cut {
    uint32_t score;
    int64_t equal;
};

// Find the cut after the k largest of n scores, bit by bit: a pass that counts larger ones compares a
// whole register at once, so that twenty of them take a quarter of the time of counting digits.
ONCE Cut cut_after(const uint32_t* scores, int64_t n, int64_t k) {
    uint32_t differing = 1;
    for (int64_t i = 0; i < n; ++i) differing |= scores[i] ^ scores[0];
    const uint32_t highest = 1u << (31 - __builtin_clz(differing));  // all have the bits before it
    Cut cut{scores[0] & ~(highest | (highest - 1)), k};
    for (uint32_t bit = highest; bit && cut.equal; bit >>= 1) {
        const uint32_t least = cut.score | bit;
        uint32_t count = 0;
        for (int64_t i = 0; i < n; ++i) count += scores[i] >= least;
        if (count >= k) cut.score = least;
        if (count <= k) cut.equal = k - count;
    }
    if (!cut.equal) --cut.score;  // exactly k are as large
    return cut;
}

// Calls body(values, first, count) for the registers of a row; the last one may be partly zero.
template <class Body> inline void in_registers(const float* x, int64_t n, const Body& body) {
    int64_t i = 0;
    for (; i + V <= n; i += V) body(get(x + i, V), i, V);
    if (i < n) body(get(x + i, n - i), i, n - i);
}

// The scores from `low` to `high`.
struct Range {
    uint32_t low = 0, high = UINT32_MAX;
};

// Estimate from a sample where the k-th largest score lies. It is outside once in a thousand times.
template <class Score> Range likely_range(const float* x, int64_t n, int64_t k, Score score) {
    constexpr int64_t SAMPLE = 1024;
    if (n < 4 * SAMPLE) return {};
    uint32_t sample[SAMPLE];
    const int64_t stride = n / SAMPLE;
    for (int64_t j = 0; j < SAMPLE; ++j) {  // at random, as a fixed stride could follow one column
        const int64_t i = j * n / SAMPLE + (hashed(0, uint32_t(j)) * stride >> 32);
        sample[j] = score(splat(x[i]), i)[0];
    }
    const double rank = double(k) * SAMPLE / n, margin = 3.3 * std::sqrt(rank * (n - k) / n) + 2;
    Range range;
    if (rank + margin < SAMPLE) range.low = cut_after(sample, SAMPLE, int64_t(rank + margin)).score;
    if (rank - margin >= 1) range.high = cut_after(sample, SAMPLE, int64_t(rank - margin)).score;
    return range;
}

// Find the cut after the k largest scores of a row. Only the scores of a range are searched, unless
// the cut is not among them, so the range changes the time and never the result.
template <class Score> WHOLE Cut cut_of_row(const float* x, int64_t n, int64_t k, Score score) {
    uint32_t* const inside = (uint32_t*)scratch<Cut>((n + V) * sizeof(uint32_t));
    for (Range range = likely_range(x, n, k, score);; range = {}) {
        int64_t n_inside = 0, n_above = 0;
        Words above = {};
        in_registers(x, n, [&](Vector values, int64_t i, int64_t count) {
            const Scores scores = score(values, i);
            const Words real = lanes() < int32_t(count), is_above = (scores > range.high) & real;
            above -= is_above;
            n_inside += append(inside + n_inside, scores, (scores >= range.low) & real & ~is_above);
        });
        for (int lane = 0; lane < V; ++lane) n_above += above[lane];
        if (n_above >= k || n_above + n_inside < k) continue;
        const Cut cut = cut_after(inside, n_inside, k - n_above);
        return cut.score < range.low ? Cut{range.low - 1, 0} : cut;
    }
}

// Scores by magnitude, in which NaN is the largest.
struct Magnitudes {
    Scores operator()(Vector values, int64_t) const { return (Scores)values & 0x7FFFFFFFu; }
};

// out <- x where the score is among the k largest, of equal ones the first; 0 elsewhere.
// score(values, first) returns the Scores of a register. marks, unless null, gets 1 in place of x.
template <class Score>
void keep_largest(const float* __restrict x, float* __restrict out, int64_t n, int64_t k,
                  Score score, float* __restrict marks = nullptr) {
    const Cut cut = cut_of_row(x, n, k, score);
    int64_t equal = cut.equal;
    in_registers(x, n, [&](Vector values, int64_t i, int64_t count) {
        const Scores scores = score(values, i);
        put(out + i, (Vector)((Words)values & (scores > cut.score)), count);
        if (marks) put(marks + i, (Vector)((Words)splat(1) & (scores > cut.score)), count);
        for (int64_t lane = 0; equal && lane < count; ++lane) {
            if (scores[lane] != cut.score) continue;
            out[i + lane] = x[i + lane], --equal;
            if (marks) marks[i + lane] = 1;
        }
    });
}

}  // namespace teleport
