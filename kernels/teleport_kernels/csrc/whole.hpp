// Mixing of whole rows, for matrices that gain nothing from tiles: small ones, and large graphs of
// short rows. Threads divide the rows. A step, or a mix in place, needs a first pass that keeps all
// y, unless the graph suits chunks.hpp.

#pragma once

#include "chunks.hpp"
#include "pass.hpp"

namespace {

// Take the steps of rows first .. last - 1, whose y begin at `y` and lie `pitch` apart. Rows that follow
// each other in memory and have the same coefficients are one long row.
template <class T, class A>
void step_rows(const Pass<T, A>& p, A* y, int64_t pitch, int64_t first, int64_t last) {
    const bool adjacent = p.has_adjacent_inputs() && pitch == p.width;
    const auto same = [](const auto* values, int64_t a, int64_t b) {  // 0 and -0 differ
        return !values || !std::memcmp(values + a, values + b, sizeof *values);
    };
    for (int64_t b = first, end; b < last; b = end) {
        end = b + 1;
        while (adjacent && end < last && same(p.lr, b, end) && same(p.betas, b, end)) ++end;
        if (!adjacent && b + AHEAD < last) p.fetch_inputs(b + AHEAD, 0, p.width);
        p.local_step(y + (b - first) * pitch, b, 0, (end - b) * p.width);
    }
}

// The same for all rows.
template <class T, class A> void step_whole(const Pass<T, A>& p, A* y, int64_t pitch) {
    p.in_pieces(p.k, [&](int64_t, int64_t first, int64_t last) {
        step_rows(p, y + first * pitch, pitch, first, last);
    });
}

// Tell whether prefetching pays in sums of whole rows of type Y. It gains up to a third where they would
// wait for their loads, and else costs a fifth.
template <class Y, class T, class A> bool waits_for_memory(const Pass<T, A>& p) {
    const int64_t bytes = p.k * p.width * sizeof(Y);
    if (p.target && p.width * sizeof(Y) > LONG) return true;
    if (bytes <= 2 * CACHE * p.threads) return false;
    // Within the last cache, loads run ahead along a row, unless half precision gives them more work.
    if (p.template has_long_rows<Y>()) return bytes >= LAST_CACHE || sizeof(Y) == 2;
    // So do those of many neighbours that have only a strip.
    if (p.width <= p.STRIP && p.indptr[p.k] > 12 * p.k) return false;
    return bytes >= LAST_CACHE || p.is_scattered();
}

// Sum all rows from y, whose rows lie `pitch` apart.
template <class T, class A, class Y> void sum_whole(const Pass<T, A>& p, const Y* y, int64_t pitch) {
    auto results = p.results(0, 0, p.width);
    results.from_memory = waits_for_memory<Y>(p);
    p.in_pieces(p.k, [&](int64_t, int64_t first, int64_t last) {
        p.template sum<false>(results, y, pitch, first, last);
    });
}

// Sum the rows of chunk c from the places of y.
template <class T, class A> void sum_chunk(Pass<T, A> p, const Chunks& chunks, const A* y, int64_t c) {
    const int64_t begin = chunks.row(c), end = chunks.row(c + 1);
    const int64_t first = p.indptr[begin], entries = p.indptr[end] - first;
    // One more than needed, so that a chunk without entries has an address too.
    const Buffer<int64_t, Beside> buffer(entries + 1);
    int64_t* const places = buffer.data;
    for (int64_t e = 0; e < entries; ++e) places[e] = chunks.place_of(p.indices[first + e]);
    p.indices = places - first;
    p.template sum<false>(p.results(0, 0, p.width), y, p.width, begin, end);
}

// Step and sum in one pass over memory, chunk after chunk. Return false if many neighbours are distant.
template <class T, class A> bool run_chunked(const Pass<T, A>& p) {
    const Chunks chunks(p.k, p.indptr, p.indices, p.width * sizeof(A), p.threads);
    if (!chunks.places) return false;
    const Buffer<A> buffer(chunks.places * p.width);
    A* const y = buffer.data;
    const auto step = [&](int64_t c) {
        const int64_t begin = chunks.row(c);
        step_rows(p, y + chunks.place_of(begin) * p.width, p.width, begin, chunks.row(c + 1));
    };
    p.in_pieces(chunks.size(), [&](int64_t, int64_t first, int64_t last) {
        for (int64_t c = first; c < last; ++c)
            if (chunks.is_early[c]) step(c);
    });
    p.in_pieces(chunks.ranges, [&](int64_t, int64_t first, int64_t last) {
        for (int64_t c = chunks.first_of(first); c < chunks.first_of(last); ++c) {
            if (c + 1 < chunks.size() && !chunks.is_early[c + 1]) step(c + 1);
            sum_chunk(p, chunks, y, c);
        }
    });
    return true;
}

// Keep the y of all rows in a first pass, and sum them in a second.
template <class T, class A> bool run_two_passes(const Pass<T, A>& p) {
    const Buffer<A> y(p.k * p.width);
    step_whole(p, y.data, p.width);
    sum_whole(p, y.data, p.width);
    return true;
}

// Sum the rows of x as they lie.
template <class T, class A> bool run_direct(const Pass<T, A>& given) {
    Pass<T, A> p = given;
    std::vector<int64_t> sources(p.source ? p.indptr[p.k] : 0);  // the row of x of each entry
    for (size_t e = 0; e < sources.size(); ++e) sources[e] = p.source[p.indices[e]];
    if (p.source) p.indices = sources.data();
    sum_whole(p, p.x, p.x_stride);
    return true;
}

}  // namespace
