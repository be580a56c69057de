// Mixing of whole rows, for matrices that gain nothing from tiles: small ones, and large graphs of
// short rows. Threads divide the rows. A step, or a mix in place, needs a first pass that keeps all y.

#pragma once

#include "pass.hpp"

namespace {

// Take the steps of all rows, whose y lie `pitch` apart. Rows that follow each other
// in memory and have the same coefficients are one long row.
template <class T, class A>
void step_whole(const Pass<T, A>& p, A* y, int64_t pitch, int threads, teleport::Run how) {
    const bool adjacent = p.has_adjacent_inputs() && pitch == p.width;
    const auto same = [](const auto* values, int64_t a, int64_t b) {  // 0 and -0 differ
        return !values || !std::memcmp(values + a, values + b, sizeof *values);
    };
    teleport::in_pieces(how, threads, p.k, [&](int64_t, int64_t first, int64_t last) {
        for (int64_t b = first, end; b < last; b = end) {
            end = b + 1;
            while (adjacent && end < last && same(p.lr, b, end) && same(p.betas, b, end)) ++end;
            if (!adjacent && b + AHEAD < last) p.fetch_inputs(b + AHEAD, 0, p.width);
            p.local_step(y + b * pitch, b, 0, (end - b) * p.width);
        }
    });
}

// Sum all rows from y, whose rows lie `pitch` apart.
template <class T, class A, class Y>
void sum_whole(const Pass<T, A>& p, const Y* y, int64_t pitch, int threads, teleport::Run how) {
    typename Pass<T, A>::Results results{p.out, p.out_stride, p.target, 0, p.width};
    results.from_memory = p.k * p.width * int64_t(sizeof(Y)) > 2 * CACHE * threads;
    teleport::in_pieces(how, threads, p.k, [&](int64_t, int64_t first, int64_t last) {
        p.template sum<false>(results, y, pitch, first, last);
    });
}

// Mix rows of at least a register.
template <class T, class A> void run_whole(Pass<T, A> p, int threads, teleport::Run how) {
    if (p.grad || !p.apart()) {
        A* const y = (A*)scratch(p.k * p.width * sizeof(A));
        step_whole(p, y, p.width, threads, how);
        return sum_whole(p, y, p.width, threads, how);
    }
    std::vector<int64_t> sources(p.source ? p.indptr[p.k] : 0);  // the row of x of each entry
    for (size_t e = 0; e < sources.size(); ++e) sources[e] = p.source[p.indices[e]];
    if (p.source) p.indices = sources.data();
    sum_whole(p, p.x, p.x_stride, threads, how);
}

}  // namespace
