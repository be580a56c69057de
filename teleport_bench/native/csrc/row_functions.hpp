// Functions of a model's own vectors: copies of columns, and cosine transforms in chunks.

#pragma once

#include "compress.hpp"
#include "doubles.hpp"
#include "rows.hpp"
#include "scratch.hpp"

namespace teleport {

// Some bytes of each row.
struct Piece {
    const char* from;  // null: zeros
    int64_t stride, bytes;
};

// Each row of `out` is its pieces, one after the other. Strides are in bytes.
struct Joined {
    int64_t rows, n_pieces;
    const Piece* pieces;
    char* out;
    int64_t out_stride, threads;
};

extern "C" void teleport_join(const Joined* a) {
    in_pieces(mixer->run, a->threads, a->rows, [&](int64_t, int64_t first, int64_t last) {
        for (int64_t row = first; row < last; ++row) {
            char* to = a->out + row * a->out_stride;
            for (const Piece* p = a->pieces; p < a->pieces + a->n_pieces; to += p++->bytes)
                p->from ? std::memcpy(to, p->from + row * p->stride, p->bytes) : std::memset(to, 0, p->bytes);
        }
    });
}

// The chunks of a layer, as in compressors/cosines.py. Entry (i, j) of chunk (a, b) is the parameter
// start + a down_step + b across_step + i row_step + j column_step. Frequencies lie chunk after chunk.
struct Chunks {
    int64_t start, down, across, height, width;
    int64_t down_step, across_step, row_step, column_step;
    const double *left, *right;  // a chunk C becomes left C right; rows are padded to whole registers
    int64_t left_pitch, pitch;   // of `left`, and of `right` and the chunks in the scratch memory
};

struct Cosines {
    int64_t rows, n_params, n_layers;
    const Chunks* layers;
    const float* x;
    int64_t x_stride;
    float* out;
    int64_t out_stride, kept, threads;
};

// c <- a b, for a of (m, k). The rows of b and c have `pitch` values, which are whole registers.
ONCE void matrix_product(const double* a, int64_t a_pitch, const double* b, double* c, int64_t pitch,
                         int64_t m, int64_t k) {
    in_tiles<4>(m, [&](int64_t i, auto rows) {
        in_tiles<TILE / 4>(pitch / DOUBLES, [&](int64_t j, auto registers) {
            Doubles sums[rows.value][registers.value] = {};
            for (int64_t l = 0; l < k; ++l)
                UNROLLED for (int r = 0; r < rows.value; ++r)
                    UNROLLED for (int v = 0; v < registers.value; ++v)
                        sums[r][v] += a[(i + r) * a_pitch + l] * load(b + l * pitch + (j + v) * DOUBLES);
            UNROLLED for (int r = 0; r < rows.value; ++r)
                UNROLLED for (int v = 0; v < registers.value; ++v)
                    store(c + (i + r) * pitch + (j + v) * DOUBLES, sums[r][v]);
        });
    });
}

// Transform each chunk of a row. read and write get an entry's place among the parameters and among
// the frequencies.
template <class Read, class Write> static void transform(const Cosines* a, Read read, Write write) {
    for (int64_t layer = 0; layer < a->n_layers; ++layer) {
        const Chunks c = a->layers[layer];
        double* const chunk = (double*)scratch<Chunks>(2 * c.height * c.pitch * sizeof(double));
        double* const half = chunk + c.height * c.pitch;
        for (int64_t n = 0; n < c.down * c.across; ++n) {
            const int64_t corner = c.start + n / c.across * c.down_step + n % c.across * c.across_step;
            const int64_t first = c.start + n * c.height * c.width;
            const auto each = [&](auto visit) {
                for (int64_t i = 0; i < c.height; ++i)
                    for (int64_t j = 0; j < c.width; ++j)
                        visit(chunk[i * c.pitch + j], corner + i * c.row_step + j * c.column_step,
                              first + i * c.width + j);
            };
            each([&](double& entry, int64_t parameter, int64_t frequency) { entry = read(parameter, frequency); });
            matrix_product(chunk, c.pitch, c.right, half, c.pitch, c.height, c.width);
            matrix_product(c.left, c.left_pitch, half, chunk, c.pitch, c.height, c.height);
            each([&](double entry, int64_t parameter, int64_t frequency) { write(parameter, frequency, float(entry)); });
        }
    }
}

// Call body(x, out, whether the same thread has made the row before) for each row.
template <class Body> static void each_row(const Cosines* a, Body body) {
    in_pieces(mixer->run, a->threads, a->rows, [&](int64_t, int64_t first, int64_t last) {
        for (int64_t row = first; row < last; ++row)
            body(a->x + row * a->x_stride, a->out + row * a->out_stride, row > first);
    });
}

extern "C" void teleport_to_frequencies(const Cosines* a) {
    each_row(a, [=](const float* x, float* out, bool) {
        transform(a, [=](int64_t parameter, int64_t) { return x[parameter]; },
                  [=](int64_t, int64_t frequency, float value) { out[frequency] = value; });
    });
}

// x: the mean of the frequencies, and then the share of the nodes that have sent each.
extern "C" void teleport_signs_of_mean(const Cosines* a) {
    each_row(a, [=](const float* x, float* out, bool follows) {
        const size_t bytes = a->n_params * sizeof(float);
        if (follows && !std::memcmp(x, x - a->x_stride, 2 * bytes)) {  // as at all nodes of a run
            std::memcpy(out, out - a->out_stride, bytes);
            return;
        }
        const float* const share = x + a->n_params;
        transform(a, [=](int64_t, int64_t i) { return share[i] > 0 ? x[i] / share[i] : 0; },
                  [=](int64_t i, int64_t, float v) { out[i] = v != v ? v : (v > 0) - (v < 0); });
    });
}

// out: the `kept` strongest frequencies of each chunk of x, and then a 1 for each of them.
extern "C" void teleport_strongest(const Cosines* a) {
    each_row(a, [=](const float* x, float* out, bool) {
        for (const Chunks* c = a->layers; c < a->layers + a->n_layers; ++c) {
            const int64_t n = c->height * c->width;
            for (int64_t i = 0, at = c->start; i < c->down * c->across; ++i, at += n) {
                float* const marks = out + a->n_params + at;
                if (n > a->kept) {
                    keep_largest(x + at, out + at, n, a->kept, Magnitudes{}, marks);
                } else {
                    std::copy_n(x + at, n, out + at);
                    std::fill_n(marks, n, 1.0f);
                }
            }
        }
    });
}

}  // namespace teleport
