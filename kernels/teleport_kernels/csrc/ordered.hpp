// Mixing in an order of the rows in which few of them are needed at a time (order.hpp).
//
// Only these few have to stay in the cache, so tiles are wide however many rows there are.

#pragma once

#include "order.hpp"
#include "pass.hpp"

namespace {

constexpr int64_t IN_ORDER = 12 * 1024;  // most columns that are mixed at a time
constexpr int64_t PLACES = 128 * 1024;   // most bytes of y that are kept
constexpr int64_t FEW = 32;              // most rows of y that are kept

// Return the tile of n columns or the rest, for the results begin .. end - 1 of an order.
inline Tile tile_in_order(int64_t begin, int64_t end, int64_t from, int64_t n, int64_t width) {
    n = std::min(n, width - from);
    return {.begin = begin, .end = end, .from = from, .n = n, .continues = false, .fetched = true};
}

// Sum the results t.begin .. t.end - 1 of an order from rows as they lie.
template <bool non_temporal, class T, class A>
void sum_in_order(const Pass<T, A>& p, const Order& o, const Tile& t) {
    auto to = p.results(t.from, 0, t.n);
    to.moved_from = non_temporal && t.from;
    to.moved_to = non_temporal && t.from + t.n < p.width;
    to.next = tile_in_order(0, p.k, t.from, t.n, p.width);
    for (int64_t a = t.begin, end; a < t.end; a = end) {
        // Sum rows that follow each other at once.
        for (end = a + 1; end < t.end && o.rows[end] == o.rows[end - 1] + 1;) ++end;
        const int64_t i = o.rows[a];
        to.offset = o.next(a) - i;
        if (a + AHEAD < t.end)
            p.template fetch<true>(to.row(o.rows[a + AHEAD]), non_temporal ? 1 : t.n);
        p.template sum<non_temporal>(to, p.x + t.from, p.x_stride, i, i + end - a);
    }
    if (non_temporal) TK_STREAMED();
}

// Mix rows as they lie: each thread takes some of them. Return false if there is no order.
template <class T, class A> bool run_ordered_direct(const Pass<T, A>& p) {
    const Order o = order(p.k, p.indptr, p.indices, p.k / 4);
    if (!o.size) return false;
    const int64_t n = even(p.width, IN_ORDER);
    const auto sum = p.is_non_temporal ? sum_in_order<true, T, A> : sum_in_order<false, T, A>;
    p.in_pieces(p.k, [&](int64_t, int64_t first, int64_t last) {
        for (int64_t from = 0; from < p.width; from += n)
            sum(p, o, tile_in_order(first, last, from, n, p.width));
    });
    return true;
}

// Sum result i of a tile, and take the step of row b in the same loop, so that memory is read
// and written at the same time. The y of b goes to a place that the sum may still have to read,
// so each column is summed first. Towards its end, it prefetches the inputs of the next step.
template <bool non_temporal, class T, class A>
void sum_and_step(const Pass<T, A>& p, int64_t i, const A* y, int64_t pitch, int64_t b, A* place,
                  const Tile& t, int64_t next_b) {
    using P = Pass<T, A>;
    constexpr int64_t STRIP = P::STRIP, LINE = P::LINE;
    // The two ends have a strip or more each, so that the loop writes whole lines.
    const auto end = [&](int64_t from, int64_t to) {
        p.template sum<non_temporal>(p.results(t.from, from, to), y, pitch, i, i + 1);
        p.local_step(place + from, b, t.from + from, to - from);
    };
    T* const row = p.result(i) + t.from;
    int64_t c = P::line_of(row, STRIP + LINE);
    if (c + STRIP > t.n) return end(0, t.n);
    end(0, c);
    const auto of = p.neighbours(i, pitch);
    const auto step = p.step_of(b, t.from), next = p.step_of(next_b, t.from);
    for (; c + 2 * STRIP <= t.n; c += STRIP) {
        for (int64_t ahead = c + FURTHER; ahead < c + FURTHER + STRIP; ahead += LINE) {
            ahead < t.n ? step.fetch(ahead) : next.fetch(ahead - t.n);
            if (!non_temporal && ahead < t.n) __builtin_prefetch(row + ahead, 1);
        }
        P::template sum_strip<non_temporal, P::N>(row + c, of, y + c, STRIP);
        TK_UNROLL for (int64_t v = 0; v < STRIP; v += P::Step::V) step.take(place, c + v);
    }
    for (int64_t ahead = c + FURTHER - t.n; ahead < FURTHER + STRIP + LINE; ahead += LINE)
        next.fetch(ahead);
    end(c, t.n);
}

// Mix a tile in an order, with y in its places.
template <bool non_temporal, class Y, class T, class A>
void mix_in_order(const Pass<T, A>& p, const Order& o, Y* y, int64_t pitch, const Tile& t) {
    Pass<T, A> sums = p;
    sums.indices = o.places.data();
    const auto place = [&](int64_t b) { return y + o.place[b] * pitch; };
    for (int64_t a = 0; a < o.lead; ++a) p.get(place(o.needed[a]), o.needed[a], t.from, t.n);
    auto to = p.results(t.from, 0, t.n);
    to.next = t;
    for (int64_t a = 0; a < p.k; ++a) {
        const bool reads = a + o.lead < p.k;
        const int64_t i = o.rows[a], b = o.next(a);
        if (a + AHEAD < p.k)
            p.template fetch<true>(to.row(o.rows[a + AHEAD]), non_temporal ? 1 : t.n);
        if constexpr (std::is_same_v<Y, A>)
            if (p.grad && reads) {
                sum_and_step<non_temporal>(sums, i, y, pitch, b, place(b), t, o.next(a + 1));
                continue;
            }
        to.offset = b - i;
        sums.template sum<non_temporal>(to, y, pitch, i, i + 1);
        if (reads) p.get(place(b), b, t.from, t.n);
    }
    if (non_temporal) TK_STREAMED();
}

// Mix all tiles in an order. Y, the type of y, is A after a step, and else T.
template <class Y, class T, class A> void mix_tiles_in_order(const Pass<T, A>& p, const Order& o) {
    const int64_t room = PLACES / sizeof(Y) / o.size;
    const int64_t n = even(p.width, std::min(IN_ORDER, room), p.threads);
    const int64_t pitch = n + 64 / sizeof(Y);  // an odd number of lines
    // A line that has just been read is overwritten faster in the cache.
    const bool non_temporal = p.is_non_temporal && p.apart();
    const auto mix = non_temporal ? mix_in_order<true, Y, T, A> : mix_in_order<false, Y, T, A>;
    p.in_pieces((p.width + n - 1) / n, [&](int64_t, int64_t first, int64_t last) {
        const Buffer<Y> y(o.size * pitch + 64);
        for (int64_t i = first; i < last; ++i)
            mix(p, o, y.data, pitch, tile_in_order(0, p.k, i * n, n, p.width));
    });
}

// Mix copies of the rows: each thread takes some of the columns. Return false if there is no order.
template <class T, class A> bool run_ordered(const Pass<T, A>& p) {
    const Order o = order(p.k, p.indptr, p.indices, std::clamp<int64_t>(p.k / 2, 8, FEW));
    if (!o.size) return false;
    p.grad ? mix_tiles_in_order<A>(p, o) : mix_tiles_in_order<T>(p, o);
    return true;
}

}  // namespace
