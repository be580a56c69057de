// Convolutions as products of matrices, with their derivatives by the input and by the weights.
//
// The output is cut into square *tiles*. A `Scheme` turns the inputs of some tiles into matrices X,
// with a register for each tile of a slice, and the weights into as many matrices W. It makes the
// tiles' outputs from the products Y = W X. The backward step takes the same way back:
//
//     dX = W^T dY        dW = dY X^T

#pragma once

#include "layer.hpp"
#include "panels.hpp"
#include "scratch.hpp"

namespace teleport {

// Consecutive filters, or rows of X.
struct Interval {
    int64_t first, count;

    int64_t end() const { return first + count; }
};

// The tiles that are multiplied at once.
struct Chunk {
    static constexpr int64_t MOST = 32;
    struct Tile {
        int64_t slice, top, left;  // its first output
    } tiles[MOST];
    int64_t count;
};

// Each transform has a transposed one for gradients. Row 0 of the matrices belongs to the first of an
// interval. `input_back` adds to dx, since tiles share inputs.
struct Scheme {
    const Layer& l;
    int64_t matrices;  // how many products there are
    int64_t side;      // of a tile
    int64_t depth;     // rows of X

    virtual void input(const Vector* x, const Chunk&, Interval rows, Matrices X) const = 0;
    virtual void input_back(Vector* dx, const Chunk&, Interval rows, Matrices dX) const = 0;
    virtual void output(Vector* y, const float* bias, const Chunk&, Interval filters,
                        Matrices Y) const = 0;
    virtual void output_back(const Vector* dy, const Chunk&, Matrices dY) const = 0;
    virtual void weights(const float* w, Interval filters, Interval rows, Matrices W) const = 0;
    virtual void weights_back(float* dw, bool more, Interval filters, Interval rows,
                              Matrices dW) const = 0;

  protected:
    Scheme(const Layer& l, int64_t matrices, int64_t side, int64_t depth)
        : l(l), matrices(matrices), side(side), depth(depth) {}
};

// Calls body(interval) over 0 .. n - 1 in intervals of `most`.
template <class Body> inline void in_intervals(int64_t n, int64_t most, const Body& body) {
    for (int64_t first = 0; first < n; first += most) body(Interval{first, std::min(most, n - first)});
}

// Computes one layer in one pass, in blocks that stay in the cache.
class Products {
    static constexpr int64_t FILTERS = 32, ROWS = 64;  // of a block of weights
    static constexpr int64_t CHUNK_BYTES = 1 << 18;    // of X and Y: half of a second-level cache
    static constexpr int64_t FEWEST = 4;               // tiles in a chunk
    static constexpr int64_t LARGE = 1 << 21;          // bytes of W from which reading it costs most

    // The uses of scratch memory.
    struct Inputs;
    struct Outputs;
    struct Turned;
    struct Weights;
    struct Gradients;

    const Scheme& scheme;
    const Layer& l;
    const Pass& p;
    const int64_t across, in_slice, tiles;  // numbers of tiles
    const int64_t block_filters, block_rows, chunk_size;

    int64_t best_chunk_size() const {
        const int64_t weight_bytes = scheme.matrices * l.filters * scheme.depth * sizeof(float);
        if (weight_bytes > LARGE) return std::min(tiles, Chunk::MOST);
        const int64_t tile_bytes = scheme.matrices * (scheme.depth + l.filters) * sizeof(Vector);
        int64_t size = FEWEST;
        while (size < Chunk::MOST && 2 * size * tile_bytes <= CHUNK_BYTES) size *= 2;
        return std::min(tiles, size);
    }

    Chunk chunk_of(Interval numbers) const {
        Chunk chunk;
        chunk.count = numbers.count;
        for (int64_t i = 0, t = numbers.first; i < numbers.count; ++i, ++t)
            chunk.tiles[i] = {t / in_slice, t % in_slice / across * scheme.side,
                              t % across * scheme.side};
        return chunk;
    }

    // Return this thread's memory for one Use: `copies` times the matrices of all products.
    template <class Use> Matrices memory(int64_t rows, int64_t registers, int64_t copies = 1) const {
        const int64_t pitch = Matrices::pitch_of(rows, registers);
        return {{(Vector*)scratch<Use>(copies * scheme.matrices * pitch * sizeof(Vector)), rows}, pitch};
    }

    // Return the memory for a block of W or dW. With one chunk no block is needed again, so all blocks
    // share their memory, and large weights are never stored in their transformed form.
    template <class Use> Matrices block(Interval filters, Interval rows) const {
        const int64_t in_line = divided_up(scheme.depth, ROWS), registers = divided_up(block_rows, V);
        if (chunk_size == tiles) return memory<Use>(block_filters, registers);
        Matrices all = memory<Use>(block_filters, registers, divided_up(l.filters, FILTERS) * in_line);
        const int64_t number = filters.first / FILTERS * in_line + rows.first / ROWS;
        return {all[number * scheme.matrices], all.pitch};
    }

    Matrices weights(Interval numbers, Interval filters, Interval rows) const {
        const Matrices W = block<Weights>(filters, rows);
        if (numbers.first == 0) scheme.weights(p.parameter(l.weight), filters, rows, W);
        return W;
    }

  public:
    Products(const Scheme& scheme, const Pass& p)
        : scheme(scheme),
          l(scheme.l),
          p(p),
          across(divided_up(l.out_width, scheme.side)),
          in_slice(across * divided_up(l.out_height, scheme.side)),
          tiles(in_slice * p.slices),
          block_filters(std::min(l.filters, FILTERS)),
          block_rows(std::min(scheme.depth, ROWS)),
          chunk_size(best_chunk_size()) {}

    ONCE void forward() const {
        const Matrices X = memory<Inputs>(scheme.depth, chunk_size);
        const Matrices Y = memory<Outputs>(block_filters, chunk_size);
        in_intervals(tiles, chunk_size, [&](Interval numbers) {
            const Chunk chunk = chunk_of(numbers);
            scheme.input(p.at(l.x), chunk, {0, scheme.depth}, X);
            in_intervals(l.filters, FILTERS, [&](Interval filters) {
                in_intervals(scheme.depth, ROWS, [&](Interval rows) {
                    const Matrices W = weights(numbers, filters, rows), some = X.from(rows.first);
                    for (int64_t i = 0; i < scheme.matrices; ++i)
                        Product<false>{Y[i], W[i], some[i], filters.count, rows.count, chunk.count,
                                       rows.first > 0}
                            .run();
                });
                scheme.output(p.at(l.y), p.parameter(l.bias), chunk, filters, Y);
            });
        });
    }

    ONCE void backward() const {
        Vector* const dx = p.at(l.dx);
        if (dx) std::fill_n(dx, p.slices * l.inputs(), Vector{});
        const Matrices dY = memory<Outputs>(l.filters, chunk_size);
        const Matrices X = memory<Inputs>(block_rows, chunk_size), dX = X;
        Matrices turned = memory<Turned>(chunk_size * V, divided_up(block_rows, V));
        if (l.filters <= FILTERS) turned.pitch = 0;  // each is only used once
        in_intervals(tiles, chunk_size, [&](Interval numbers) {
            const Chunk chunk = chunk_of(numbers);
            scheme.output_back(p.at(l.dy), chunk, dY);
            in_intervals(scheme.depth, ROWS, [&](Interval rows) {
                scheme.input(p.at(l.x), chunk, rows, X);
                in_intervals(l.filters, FILTERS, [&](Interval filters) {
                    const Matrices W = dx ? weights(numbers, filters, rows) : Matrices{};
                    // with one chunk, each dW takes the place of its W
                    const Matrices dW = chunk_size == tiles ? block<Weights>(filters, rows)
                                                            : block<Gradients>(filters, rows);
                    const Matrices some = dY.from(filters.first);
                    for (int64_t i = 0; i < scheme.matrices; ++i) {
                        if (filters.first == 0) transpose(X[i], rows.count, chunk.count, turned[i]);
                        if (dx)
                            Product<true>{dX[i], W[i], some[i], rows.count, filters.count, chunk.count,
                                          filters.first > 0}
                                .run();
                        Product<false>{dW[i], some[i], turned[i], filters.count, chunk.count * V,
                                       divided_up(rows.count, V), numbers.first > 0}
                            .run();
                    }
                    if (numbers.end() == tiles)
                        scheme.weights_back(p.gradient(l.weight), p.more || l.again, filters, rows, dW);
                });
                if (dx) scheme.input_back(dx, chunk, rows, dX);
            });
        });
    }
};

}  // namespace teleport
