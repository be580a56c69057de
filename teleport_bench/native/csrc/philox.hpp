// The stream of NumPy's Philox, bit for bit, many blocks at a time: each depends only on its counter.
//
// Philox4x64-10: Salmon et al. 2011, "Parallel random numbers: as easy as 1, 2, 3".

#pragma once

#include <algorithm>
#include <cstdint>

namespace teleport {

// Words of 32 bits in the order of the stream: four of 64 a block, the low half of each first.
class Philox {
    static constexpr int64_t BLOCKS = 64, ROUNDS = 10;
    uint64_t key[2], counter = 0;
    uint32_t words[8 * BLOCKS];
    int64_t at = 8 * BLOCKS;

    static uint64_t multiply(uint64_t a, uint64_t b, uint64_t& low) {
        const unsigned __int128 product = (unsigned __int128)a * b;
        low = uint64_t(product);
        return uint64_t(product >> 64);
    }

    void refill() {
        for (uint32_t* to = words; to < words + 8 * BLOCKS; to += 8) {
            uint64_t a = ++counter, b = 0, c = 0, d = 0, k = key[0], l = key[1];
            for (int round = 0; round < ROUNDS; ++round) {
                uint64_t low_a, low_c;
                const uint64_t high_a = multiply(0xD2E7470EE14C6C93, a, low_a);
                const uint64_t high_c = multiply(0xCA5A826395121157, c, low_c);
                a = high_c ^ b ^ k, b = low_c, c = high_a ^ d ^ l, d = low_a;
                k += 0x9E3779B97F4A7C15, l += 0xBB67AE8584CAA73B;
            }
            to[0] = uint32_t(a), to[1] = uint32_t(a >> 32), to[2] = uint32_t(b);
            to[3] = uint32_t(b >> 32), to[4] = uint32_t(c), to[5] = uint32_t(c >> 32);
            to[6] = uint32_t(d), to[7] = uint32_t(d >> 32);
        }
        at = 0;
    }

  public:
    explicit Philox(const uint64_t* key) : key{key[0], key[1]} {}

    uint32_t next() {
        if (at == 8 * BLOCKS) refill();
        return words[at++];
    }

    // Return the address and the number of the words that are computed already, at most n.
    const uint32_t* ahead(int64_t& n) {
        if (at == 8 * BLOCKS) refill();
        n = std::min(n, 8 * BLOCKS - at);
        return words + at;
    }
    void skip(int64_t n) { at += n; }

    // Draw n of `size` > 0 values with replacement. An index is the upper half of size times a word,
    // except for words that would make some indices more likely (Lemire 2019, "Fast random integer
    // generation in an interval").
    void choose(const int32_t* values, uint32_t size, int64_t n, int32_t* out) {
        if (size == 1) return std::fill(out, out + n, *values);  // NumPy takes no word for it
        const uint32_t biased = -size % size;
        for (int64_t done = 0; done < n;) {
            int64_t count = n - done;
            const uint32_t* const word = ahead(count);
            for (int64_t i = 0; i < count; ++i) {
                const uint64_t product = uint64_t(word[i]) * size;
                if (__builtin_expect(uint32_t(product) >= biased, 1))
                    out[done++] = values[product >> 32];
            }
            skip(count);
        }
    }
};

}  // namespace teleport
