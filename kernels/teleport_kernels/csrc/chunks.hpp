// Where the y of a large graph lie, if most rows have their neighbours nearby, as on rings and grids.
//
// Finding an order of single rows (order.hpp) would take longer than mixing short rows. So they are
// cut into chunks, and each thread takes a range of these. A chunk is stepped just before the one
// before it is summed, into one of three places that are used in turn, and so stay in the cache.
// Only a chunk that a distant one or another thread reads is *early*: it is stepped before all
// sums, into a place of its own.

#pragma once

#include <algorithm>
#include <cstdint>
#include <cstdlib>
#include <utility>
#include <vector>

namespace {

class Chunks {
    static constexpr int64_t BYTES = 64 * 1024;  // the most that the y of a chunk have
    static constexpr int64_t IN_TURN = 3;        // places: for a chunk, and the two beside it
    static constexpr int64_t AT_ENDS = 8;        // early chunks that are allowed beyond a quarter

    int64_t k;
    int bits = 0;                 // a chunk has 2^bits rows
    std::vector<int64_t> shifts;  // by chunk: from the number of a row to its place

    // Mark the chunks that a distant one reads. Return false as soon as they are too many.
    bool find_early(const int64_t* indptr, const int64_t* indices) {
        for (int64_t c = 0, count = 0; c < size(); ++c) {
            const int64_t first = indptr[row(c)], last = indptr[row(c + 1)];
            int64_t distances = 0;  // as bits, in a loop that the compiler vectorises
            for (int64_t e = first; e < last; ++e) distances |= std::abs(chunk_of(indices[e]) - c);
            for (int64_t e = first; distances > 1 && e < last; ++e) {
                const int64_t read = chunk_of(indices[e]);
                if (std::abs(read - c) > 1) count += !std::exchange(is_early[read], 1);
                if (count > AT_ENDS + c / 4) return false;
            }
        }
        return true;
    }

    int64_t chunk_of(int64_t b) const { return uint64_t(b) >> bits; }

  public:
    std::vector<char> is_early;  // by chunk
    int64_t ranges;              // one for each thread
    int64_t places = 0;          // rows of y; 0: too many neighbours are distant

    Chunks(int64_t k, const int64_t* indptr, const int64_t* indices, int64_t row_bytes, int64_t threads)
        : k(k) {
        while (row_bytes << (bits + 1) <= BYTES) ++bits;
        is_early.resize(size());
        ranges = std::min(threads, size());
        if (!find_early(indptr, indices)) return;
        int64_t taken = IN_TURN * ranges;
        for (int64_t r = 0; r < ranges; ++r) {
            is_early[first_of(r)] = is_early[first_of(r + 1) - 1] = true;
            for (int64_t c = first_of(r); c < first_of(r + 1); ++c) {
                const int64_t place = is_early[c] ? taken++ : IN_TURN * r + c % IN_TURN;
                shifts.push_back((place << bits) - row(c));
            }
        }
        places = taken << bits;
    }

    int64_t size() const { return chunk_of(k - 1) + 1; }
    // Return the first chunk of a range, and the first row of a chunk. After the last, they are the end.
    int64_t first_of(int64_t range) const { return size() * range / ranges; }
    int64_t row(int64_t c) const { return std::min(c << bits, k); }
    // Return the row of y that holds row b.
    int64_t place_of(int64_t b) const { return b + shifts[chunk_of(b)]; }
};

}  // namespace
