// Sums and gossips that follow each other, made together on one tile of columns after the other.
//
// Call by call, each of them reads and writes whole tensors, which do not fit into a core's cache.
// But none of them needs another column, and between two gossips none needs another row. So a piece
// of a row passes through all of them while it is in the cache, and goes on after a gossip as soon as
// its neighbours have reached that. The arithmetic is that of the single calls, and so are the bits.

#pragma once

#include "operations.hpp"

#include <algorithm>
#include <vector>

namespace teleport {

// Return whether every row is a block: it needs no other, as in a step without gossip.
static bool alone(const Mix* m) { return m->n_blocks == m->k; }

// Return whether a mix can be made row by row. Many equal rows are better summed once.
static bool suits_rows(const Mix* m) {
    if (m->dtype || m->source || m->target) return false;
    return alone(m) || 3 * m->n_runs >= m->k;
}

// Return whether calls on such tensors gain from being made together. Measured: with shorter rows the
// work for each piece takes longer than it saves, and smaller tensors stay in the caches anyway.
static bool is_large(int64_t rows, int64_t width, int64_t threads) {
    constexpr int64_t WIDE = 2 * COLUMNS, LARGE = 1 << 16;
    return width >= WIDE && rows * width >= LARGE * threads;
}

class Tiled {
    // One of the two is null.
    struct Operation {
        const Sum* sum;
        const Mix* mix;
        bool is_message = false;  // a sum that the next gossip overwrites, and so only needs as its y
        bool gossips() const { return mix && !alone(mix); }
    };
    struct Tensor {
        const float* data;
        int64_t stride;
    };
    // The operations first .. last - 1 of a row. Unless they are the first, they follow the sum of a
    // gossip, and unless they are the last, the step of the next gossip follows them.
    struct Visit {
        int64_t row, first, last;
        int64_t gossips;  // before these operations
        int64_t after;    // the row whose first visit must have been made
    };
    // Rows that need no others, and their visits in order.
    struct Part {
        int64_t begin = 0, end = 0;
        std::vector<Visit> visits;
    };

    std::vector<Operation> operations;
    std::vector<Tensor> tensors;
    int64_t rows = 0, width = 0, threads = 1, gossips = 0;

    bool accepts(int64_t its_rows, int64_t its_width, int64_t its_threads) {
        if (!operations.empty()) return its_rows == rows && its_width == width;
        rows = its_rows, width = its_width, threads = its_threads;
        constexpr int64_t EACH = 4;  // tiles of a thread at least, so that all have about as many
        return is_large(rows, width, threads) && (threads == 1 || width >= EACH * threads * COLUMNS);
    }

    void note(const void* data, int64_t stride) {
        const auto same = [&](const Tensor& known) { return known.data == data; };
        if (data && std::none_of(tensors.begin(), tensors.end(), same))
            tensors.push_back({(const float*)data, stride});
    }

    // Return the rows at which a block begins in all gossips, and the end of the last.
    std::vector<int64_t> common_blocks() const {
        std::vector<int64_t> votes(rows + 1), begins;
        for (const Operation& operation : operations)
            for (int64_t b = 0; operation.gossips() && b <= operation.mix->n_blocks; ++b)
                ++votes[operation.mix->blocks[b]];
        for (int64_t row = 0; row <= rows; ++row)
            if (votes[row] == gossips) begins.push_back(row);
        return begins;
    }

    // Order the visits of some rows such that each is made as early as its neighbours allow.
    Part plan(int64_t begin, int64_t end) const {
        std::vector<Visit> visits;
        for (int64_t g = 0, first = 0, last; g <= gossips; ++g, first = last + 1) {
            for (last = first; last < size() && !operations[last].gossips();) ++last;
            const auto before = [&](int64_t row) { return visits[(g - 1) * (end - begin) + row - begin]; };
            for (int64_t row = begin; row < end; ++row) {
                int64_t after = row;
                if (g) {
                    const Mix& m = *operations[first - 1].mix;
                    after = before(row).after;
                    for (int64_t e = m.indptr[row]; e < m.indptr[row + 1]; ++e)
                        after = std::max(after, before(m.indices[e]).after);
                }
                visits.push_back({row, first, last, g, after});
            }
        }
        const auto earlier = [](const Visit& a, const Visit& b) { return a.after < b.after; };
        std::stable_sort(visits.begin(), visits.end(), earlier);
        return {begin, end, std::move(visits)};
    }

    // Return a mix of the columns from .. from + n - 1.
    static Mix narrowed(Mix m, int64_t from, int64_t n) {
        m.width = n;
        m.x = (const float*)m.x + from;
        m.out = (float*)m.out + from;
        if (m.grad) m.grad = (const float*)m.grad + from;
        if (m.momentum) m.momentum = (float*)m.momentum + from;
        return m;
    }

    // Make all operations on COLUMNS columns of a part. mixes: room for one for each operation.
    void make_tile(const Part& part, int64_t from, Mix* mixes) const {
        const int64_t n = std::min(COLUMNS, width - from), height = part.end - part.begin;
        int64_t pitch = 0;  // bytes of a row of a gossip's y
        for (int64_t i = 0; i < size(); ++i)
            if (operations[i].mix) {
                mixes[i] = narrowed(*operations[i].mix, from, n);
                pitch = mixer->space(mixes + i) / rows;
            }
        char* const memory = scratch<Tiled>(gossips * height * pitch);
        const auto y = [&](int64_t gossip) { return memory + (gossip * height - part.begin) * pitch; };
        // The processor does not foresee the next piece, so each sum fetches that of one tensor.
        int64_t next_row = 0, next_from = 0;
        size_t fetched = 0;
        const auto next = [&]() -> const float* {
            if (fetched == tensors.size() || next_from + n > width) return nullptr;
            const Tensor& tensor = tensors[fetched++];
            return tensor.data + next_row * tensor.stride + next_from;
        };
        for (const Visit& v : part.visits) {
            if (v.gossips) {
                mixer->sum(mixes + v.first - 1, y(v.gossips - 1), &v.row, 1);
            } else {
                const bool is_last = v.row + 1 == part.end;
                next_row = is_last ? part.begin : v.row + 1, next_from = is_last ? from + n : from;
                fetched = 0;
            }
            float* message = nullptr;
            for (int64_t i = v.first; i < v.last; ++i) {
                if (operations[i].is_message) message = (float*)(y(v.gossips) + v.row * pitch);
                if (operations[i].sum)
                    combine_columns<float>(operations[i].sum, v.row, from, n, next(), message);
                else
                    mixer->alone(mixes + i, &v.row, 1);
            }
            if (v.gossips < gossips && !message) mixer->step(mixes + v.last, y(v.gossips), &v.row, 1);
        }
    }

  public:
    int64_t size() const { return int64_t(operations.size()); }

    // Add a call, which may be null. Returns false if it cannot be made in these tiles.
    bool add(const Sum* sum) {
        if (!sum || sum->float64 || !accepts(sum->rows, sum->width, sum->threads)) return false;
        operations.push_back({sum, nullptr});
        for (int64_t j = 0; j < sum->n_terms; ++j) note(sum->terms[j].x, sum->terms[j].x_stride);
        note(sum->out, sum->out_stride);
        return true;
    }
    bool add(const Mix* mix) {
        if (!mix || !suits_rows(mix) || !accepts(mix->k, mix->width, mix->threads)) return false;
        const Sum* const before = operations.empty() ? nullptr : operations.back().sum;
        if (before && before->out == mix->x && mix->x == mix->out)
            operations.back().is_message = !alone(mix) && !mix->grad;
        operations.push_back({nullptr, mix});
        gossips += !alone(mix);
        note(mix->x, mix->x_stride);
        note(mix->grad, mix->grad_stride);
        note(mix->momentum, mix->momentum_stride);
        note(mix->out, mix->out_stride);
        return true;
    }

    void make() const {
        const std::vector<int64_t> begins = common_blocks();
        const int64_t across = (width + COLUMNS - 1) / COLUMNS;
        const int64_t tiles = (int64_t(begins.size()) - 1) * across;
        in_pieces(mixer->run, threads, tiles, [&](int64_t, int64_t first, int64_t last) {
            std::vector<Mix> mixes(operations.size());
            Part part;
            for (int64_t i = first; i < last; ++i) {
                const int64_t begin = begins[i / across], end = begins[i / across + 1];
                if (part.end != end) part = plan(begin, end);
                make_tile(part, i % across * COLUMNS, mixes.data());
            }
        });
    }
};

}  // namespace teleport
