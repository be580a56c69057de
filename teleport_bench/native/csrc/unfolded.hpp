// Any convolution as one product, in which X has a row for each channel and place of the kernel. It
// takes kernels that are not square, and computes a strided convolution only where it has outputs.

#pragma once

#include "products.hpp"

namespace teleport {

class Unfolded : public Scheme {
    // Calls visit(register of X, offset in x) for some rows; the offset is NONE in the padding.
    template <class Visit>
    void each_input(const Chunk& chunk, Interval rows, Matrix X, Visit visit) const {
        const int64_t taps = l.size * l.size_across, places = l.height * l.width;
        for (int64_t first = 0; first < std::min(taps, rows.count); ++first) {
            const int64_t channel = (rows.first + first) / taps, tap = (rows.first + first) % taps;
            const int64_t down = tap / l.size_across - l.padding;
            const int64_t right = tap % l.size_across - l.padding_across;
            for (int64_t t = 0; t < chunk.count; ++t) {
                const Chunk::Tile& tile = chunk.tiles[t];
                const int64_t r = tile.top * l.stride + down, c = tile.left * l.stride_across + right;
                const bool inside = r >= 0 && r < l.height && c >= 0 && c < l.width;
                int64_t offset = (tile.slice * l.channels + channel) * places + r * l.width + c;
                for (int64_t row = first; row < rows.count; row += taps, offset += places)
                    visit(*X.at(row, t), inside ? offset : NONE);
            }
        }
    }

    // Calls visit(register of Y, offset in y, filter).
    template <class Visit>
    void each_output(const Chunk& chunk, Interval filters, Matrix Y, Visit visit) const {
        const int64_t places = l.out_height * l.out_width;
        int64_t offsets[Chunk::MOST];
        for (int64_t t = 0; t < chunk.count; ++t) {
            const Chunk::Tile& tile = chunk.tiles[t];
            offsets[t] = tile.slice * l.outputs() + tile.top * l.out_width + tile.left;
        }
        for (int64_t f = filters.first, n = chunk.count; f < filters.end(); ++f)
            for (int64_t t = 0; t < n; ++t)
                visit(*Y.at(f - filters.first, t), offsets[t] + f * places, f);
    }

    // Calls visit(register of W, offset in w, number of weights).
    template <class Visit>
    void each_weight(Interval filters, Interval rows, Matrix W, Visit visit) const {
        for (int64_t f = 0; f < filters.count; ++f)
            for (int64_t i = 0; i < rows.count; i += V)
                visit(*W.at(f, i / V), (filters.first + f) * depth + rows.first + i,
                      std::min<int64_t>(V, rows.count - i));
    }

  public:
    explicit Unfolded(const Layer& l) : Scheme(l, 1, 1, l.channels * l.size * l.size_across) {}

    void input(const Vector* x, const Chunk& chunk, Interval rows, Matrices X) const override {
        each_input(chunk, rows, X[0], [=](Vector& to, int64_t i) { to = i == NONE ? Vector{} : x[i]; });
    }
    void input_back(Vector* dx, const Chunk& chunk, Interval rows, Matrices dX) const override {
        each_input(chunk, rows, dX[0], [=](const Vector& from, int64_t i) {
            if (i != NONE) dx[i] += from;
        });
    }
    void output(Vector* y, const float* bias, const Chunk& chunk, Interval filters,
                Matrices Y) const override {
        each_output(chunk, filters, Y[0], [=](const Vector& from, int64_t i, int64_t f) {
            y[i] = bias ? from + bias[f] : from;
        });
    }
    void output_back(const Vector* dy, const Chunk& chunk, Matrices dY) const override {
        each_output(chunk, {0, l.filters}, dY[0], [=](Vector& to, int64_t i, int64_t) { to = dy[i]; });
    }
    void weights(const float* w, Interval filters, Interval rows, Matrices W) const override {
        each_weight(filters, rows, W[0], [=](Vector& to, int64_t i, int64_t n) { to = get(w + i, n); });
    }
    void weights_back(float* dw, bool more, Interval filters, Interval rows, Matrices dW) const override {
        each_weight(filters, rows, dW[0], [=](const Vector& from, int64_t i, int64_t n) {
            put(dw + i, more ? get(dw + i, n) + from : from, n);
        });
    }
};

}  // namespace teleport
