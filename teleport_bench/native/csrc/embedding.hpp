// The first layers of a network of tokens, which look up `out_width` features for each token.
//
// Their table is a parameter of `size` numbers.

#pragma once

#include "layer.hpp"

namespace teleport {

// start(slice, its span, lane) returns where the features of a token begin in the table.
template <class Start> WHOLE void look_up(const Layer& l, const Pass& p, const float* table, Start start) {
    const int64_t n = l.out_width;
    Vector* y = p.at(l.y);
    for (int64_t s = 0; s < p.slices; ++s, y += n) {
        const Span tokens = p.span(s);
        const float* line[V];
        for (int64_t b = 0; b < V; ++b) line[b] = table + start(s, tokens, std::min(b, tokens.count - 1));
        in_registers(n, [&](int64_t i, auto count) {
            Vector block[V];
            UNROLLED for (int b = 0; b < V; ++b) block[b] = get(line[b] + i, count);
            transpose(block);
            UNROLLED for (int j = 0; j < V; ++j)
                if (j < count) y[i + j] = block[j];
        });
    }
}

// Add the gradient of each token to its place in the table, unless that is `skipped`.
template <class Start> WHOLE void add_to_table(const Layer& l, const Pass& p, Start start, int64_t skipped) {
    const int64_t n = l.out_width;
    float* const table = p.gradient(l.weight);
    if (!p.more && !l.again) std::fill_n(table, l.size, 0.0f);
    const Vector* dy = p.at(l.dy);
    for (int64_t s = 0; s < p.slices; ++s, dy += n) {
        const Span tokens = p.span(s);
        int64_t at[V];
        for (int64_t b = 0; b < V; ++b) at[b] = b < tokens.count ? start(s, tokens, b) : skipped;
        in_registers(n, [&](int64_t i, auto count) {
            Vector block[V];
            UNROLLED for (int j = 0; j < V; ++j) block[j] = j < count ? dy[i + j] : Vector{};
            transpose(block);
            for (int b = 0; b < V; ++b)
                if (at[b] != skipped) put(table + at[b] + i, get(table + at[b] + i, count) + block[b], count);
        });
    }
}

inline auto by_token(const Layer& l, const Pass& p) {
    const Words* const tokens = (const Words*)p.input;
    return [tokens, n = l.out_width](int64_t s, Span, int64_t b) { return tokens[s][b] * n; };
}

inline auto by_position(const Layer& l) {
    return [first = l.padding, n = l.stride](int64_t, Span tokens, int64_t b) {
        return first + (tokens.position + b) * n;
    };
}

// The token `padding`, which may be NONE, gets no gradient.
FORWARD(embedding) { look_up(l, p, p.parameter(l.weight), by_token(l, p)); }
BACKWARD(embedding) { add_to_table(l, p, by_token(l, p), l.padding * l.out_width); }

// The first position comes after `padding` numbers, and each next one after `stride` more. Without a
// parameter, the table is `constants`. With a stride of 0, it also serves samples without tokens.
FORWARD(position_embedding) {
    look_up(l, p, l.weight == NONE ? l.constants : p.parameter(l.weight), by_position(l));
}
BACKWARD(position_embedding) { add_to_table(l, p, by_position(l), NONE); }

}  // namespace teleport
