// The other operations of a round: gradients of quadratics, sums, clipping, AdamW, compression.

#pragma once

#include "compress.hpp"
#include "doubles.hpp"
#include "rows.hpp"
#include "scratch.hpp"
#include "subnormal.hpp"
#include "vector.hpp"

#include <array>

namespace teleport {

constexpr int64_t COLUMNS = 1024;  // of a sum at a time: in the first-level cache

#ifdef __clang__  // which fuses nothing across statements
#define ROUNDED
#else
#define ROUNDED [[gnu::optimize("fp-contract=off")]]
#endif

// to <- c_1 x_1 + .. + c_N x_N for the 64 bytes from column i on. Each product is rounded before it is
// added, as torch does it.
template <int N, class T>
ROUNDED [[gnu::always_inline]] static inline void add_line(const T* const* x, const T* c, int64_t i, T* to) {
    typedef T Lanes __attribute__((vector_size(VECTOR_BYTES), may_alias, aligned(sizeof(T))));
    constexpr int64_t LANES = VECTOR_BYTES / sizeof(T), LINE = 64 / sizeof(T);
    for (int64_t lane = 0; lane < LINE; lane += LANES) {
        Lanes sum = c[0] * *(const Lanes*)(x[0] + i + lane);
        for (int j = 1; j < N; ++j) {
            const Lanes product = c[j] * *(const Lanes*)(x[j] + i + lane);
            sum = sum + product;
        }
        *(Lanes*)(to + lane) = sum;
    }
}

// The same for n columns. out may be one of the terms. Meanwhile n values at `next`, unless that is
// null, are fetched.
template <int N, class T>
ROUNDED static void add_terms(const T* const* terms, const T* factors, T* out, int64_t n, const T* next) {
    constexpr int64_t LINE = 64 / sizeof(T), LONG = 16 * LINE;
    const T* x[N];
    T c[N];
    for (int j = 0; j < N; ++j) x[j] = terms[j], c[j] = factors[j];
    // A long sum writes whole lines of memory. Its ends overlap them, and so are summed first.
    const int64_t first = n < LONG ? 0 : -uintptr_t(out) % 64 / sizeof(T);
    T head[LINE], tail[LINE];
    if (first) add_line<N>(x, c, 0, head), add_line<N>(x, c, n - LINE, tail);
    int64_t i = first;
    for (; i + LINE <= n; i += LINE) {
        if (next) __builtin_prefetch(next + i, 0, 2);
        add_line<N>(x, c, i, out + i);
    }
    if (first) {
        std::memcpy(out, head, sizeof head);
        std::memcpy(out + n - LINE, tail, sizeof tail);
        return;
    }
    for (; i < n; ++i) {
        T sum = c[0] * x[0][i];
        for (int j = 1; j < N; ++j) {
            const T product = c[j] * x[j][i];
            sum = sum + product;
        }
        out[i] = sum;
    }
}

// H x - linear + noise, with H a number (pitch 0) or symmetric with lines of `pitch` values.
struct Quadratic {
    Rows rows;
    int64_t dim, pitch;
    const float *hessian, *linear;  // float64 if the rows are
    const float* noise;   // (members, dim), or null
    const int64_t* node;  // (members)
};

// R rows of one member at a time: one row alone waits for each sum before the next term.
template <int R> ONCE void quadratic_block(const Quadratic* a, const int64_t* rows) {
    const int64_t d = a->dim, member = a->rows.member[rows[0]];
    const float *x[R], *const linear = a->linear + a->node[member] * d;
    const float* const noise = a->noise ? a->noise + member * d : nullptr;
    float* g[R];
    for (int r = 0; r < R; ++r) {
        x[r] = a->rows.x + rows[r] * a->rows.x_stride;
        g[r] = a->rows.grad + rows[r] * a->rows.grad_stride;
    }
    const Vector* const lines = (const Vector*)(a->hessian + a->node[member] * d * a->pitch);
    const int64_t stride = a->pitch / V, columns = (d + V - 1) / V;
    in_tiles<4>(columns, [&](int64_t j, auto wide) {
        constexpr int N = wide.value;
        Vector s[R][N] = {};
        for (int64_t i = 0; i < d; ++i) {
            Vector line[N];
            for (int n = 0; n < N; ++n) line[n] = lines[i * stride + j + n];
            for (int r = 0; r < R; ++r)
                for (int n = 0; n < N; ++n) s[r][n] += x[r][i] * line[n];
        }
        for (int r = 0; r < R; ++r)
            for (int n = 0; n < N; ++n) {
                const int64_t at = (j + n) * V, count = std::min<int64_t>(V, d - at);
                const Vector exact = s[r][n] - get(linear + at, count);
                put(g[r] + at, exact + (noise ? get(noise + at, count) : Vector{}), count);
            }
    });
}

ONCE void quadratic_row_of_doubles(const Quadratic* a, int64_t row) {
    const int64_t d = a->dim, member = a->rows.member[row], node = a->node[member];
    const double *const x = a->rows.model<double>(row), *const hessians = (const double*)a->hessian;
    const double* const linear = (const double*)a->linear + node * d;
    double* const product = (double*)scratch<Quadratic>(whole_registers(d) * sizeof(double));
    if (a->pitch) {
        std::fill_n(product, whole_registers(d), 0.0);
        add_transposed_product(hessians + node * d * a->pitch, a->pitch, x, d, product);
    } else {
        for (int64_t c = 0; c < d; ++c) product[c] = hessians[node] * x[c];
    }
    const float* const noise = a->noise ? a->noise + member * d : nullptr;
    double* const g = a->rows.gradient<double>(row);
    for (int64_t c = 0; c < d; ++c) g[c] = (product[c] - linear[c]) + (noise ? noise[c] : 0.0f);
}

ONCE void quadratic_rows(const Quadratic* a, const int64_t* rows, int64_t n_rows) {
    if (a->rows.float64) {
        for (int64_t i = 0; i < n_rows; ++i) quadratic_row_of_doubles(a, rows[i]);
        return;
    }
    const auto member = [&](int64_t i) { return a->rows.member[rows[i]]; };
    if (a->pitch) {
        constexpr int R = VECTOR_BYTES == 64 ? 4 : 2;  // there are registers for 4 R sums
        for (int64_t i = 0; i < n_rows;)
            if (i + R <= n_rows && member(i) == member(i + R - 1))  // sorted by member
                quadratic_block<R>(a, rows + i), i += R;
            else
                quadratic_block<1>(a, rows + i++);
        return;
    }
    for (int64_t i = 0; i < n_rows; ++i) {
        const float* __restrict const x = a->rows.x + rows[i] * a->rows.x_stride;
        float* __restrict const g = a->rows.grad + rows[i] * a->rows.grad_stride;
        const float* const linear = a->linear + a->node[member(i)] * a->dim;
        const float* const noise = a->noise ? a->noise + member(i) * a->dim : nullptr;
        const float h = a->hessian[a->node[member(i)]];
        if (noise)
            for (int64_t c = 0; c < a->dim; ++c) g[c] = (h * x[c] - linear[c]) + noise[c];
        else  // the sum with 0 is never -0
            for (int64_t c = 0; c < a->dim; ++c) g[c] = (h * x[c] - linear[c]) + 0.0f;
    }
}

extern "C" void teleport_quadratic(const Quadratic* a) {
    const Rows& rows = a->rows;
    in_pieces(mixer->run, rows.threads, rows.n, [&](int64_t, int64_t first, int64_t last) {
        quadratic_rows(a, rows.order + first, last - first);
    });
}

// A term c x of a sum; c = factor lr^power, with power -1, 0 or 1 and lr of the row.
struct Term {
    const void* x;
    int64_t x_stride;
    double factor;
    int32_t power;
    const double* factors;  // (rows): each row's own factor; null: all have `factor`
    double factor_of(int64_t row) const { return factors ? factors[row] : factor; }
    template <class T> T coefficient(int64_t row, T lr) const {
        const T c = T(factor_of(row));
        return !power ? c : power > 0 ? c * lr : lr == 0 ? 0 : c / lr;
    }
};

struct Sum {
    int64_t rows, width, n_terms;
    const Term* terms;
    const void* lr;  // (rows)
    void* out;
    int64_t out_stride, threads;
    int64_t float64;  // 1: the terms, lr and out are float64, 0: float32
};

// Sum n <= COLUMNS columns of a row, four terms at a time. to: another place for the result, or null.
template <class T>
ONCE static void combine_columns(const Sum* a, int64_t row, int64_t from, int64_t n,
                                 const T* next = nullptr, T* to = nullptr) {
    static constexpr std::array add{add_terms<1, T>, add_terms<2, T>, add_terms<3, T>, add_terms<4, T>};
    alignas(64) T partial[COLUMNS];  // since a later term may lie where the result does
    const T* x[4] = {partial};
    T c[4] = {1};
    const auto decays = [row](const Term& term) { return !term.power && std::fabs(term.factor_of(row)) < 1; };
    const FlushToZero flush(!a->float64 && std::any_of(a->terms, a->terms + a->n_terms, decays));
    if (!to) to = (T*)a->out + row * a->out_stride + from;
    for (int64_t j = 0; j < a->n_terms;) {
        int count = j > 0;
        for (; count < 4 && j < a->n_terms; ++count, ++j) {
            x[count] = (const T*)a->terms[j].x + row * a->terms[j].x_stride + from;
            c[count] = a->terms[j].coefficient(row, ((const T*)a->lr)[row]);
        }
        add[count - 1](x, c, j < a->n_terms ? partial : to, n, next);
        x[0] = partial, c[0] = 1;
    }
}

static void combine_part(const Sum* a, int64_t row, int64_t from) {
    const int64_t n = std::min(COLUMNS, a->width - from);
    a->float64 ? combine_columns<double>(a, row, from, n) : combine_columns<float>(a, row, from, n);
}

static void combine_row(const Sum* a, int64_t row) {
    for (int64_t from = 0; from < a->width; from += COLUMNS) combine_part(a, row, from);
}

// Tell whether each row of the terms and of the result begins where the one before ends.
static bool has_no_gaps(const Sum* a) {
    const auto is_dense = [a](const Term& term) { return term.x_stride == a->width; };
    return a->out_stride == a->width && std::all_of(a->terms, a->terms + a->n_terms, is_dense);
}

// Sum short rows without gaps. Rows with the same coefficients, as those of a run mostly have, are
// summed as one, since preparing a row would take longer than its sum.
template <class T> static void combine_short(const Sum* a, int64_t first, int64_t last) {
    const T* const lr = (const T*)a->lr;
    const auto same = [](const auto* values, int64_t i, int64_t j) {  // which tells 0 from -0
        return !std::memcmp(values + i, values + j, sizeof *values);
    };
    const int64_t most = COLUMNS / a->width;
    for (int64_t end; first < last; first = end) {
        int64_t limit = std::min(last, first + most);
        for (end = first + 1; end < limit && same(lr, first, end);) ++end;
        for (const Term* term = a->terms; term < a->terms + a->n_terms; ++term)
            if (term->factors)
                for (limit = end, end = first + 1; end < limit && same(term->factors, first, end);) ++end;
        combine_columns<T>(a, first, 0, (end - first) * a->width);
    }
}

extern "C" void teleport_combine(const Sum* a) {
    if (0 < a->width && a->width <= COLUMNS / 2 && has_no_gaps(a))
        return in_pieces(mixer->run, a->threads, a->rows, [&](int64_t, int64_t first, int64_t last) {
            (a->float64 ? combine_short<double> : combine_short<float>)(a, first, last);
        });
    const int64_t parts = (a->width + COLUMNS - 1) / COLUMNS;
    in_pieces(mixer->run, a->threads, a->rows * parts, [&](int64_t, int64_t first, int64_t last) {
        for (int64_t i = first; i < last; ++i) combine_part(a, i / parts, i % parts * COLUMNS);
    });
}

// The limit on the norm of each row's gradient, in place, as `clip_rows` of engine/clipping.py.
struct Clip {
    int64_t rows, width;
    float* grad;
    int64_t grad_stride;
    const int64_t *node, *member;
    const float* weights;  // of the nodes, which their gradients contain; null: all 1
    double limit, epsilon;
    int64_t threads;
};

ONCE void clip_gradient(const Clip* a, int64_t row, float* g) {
    constexpr int64_t SUMS = 32;  // as one would wait for each addition; the same on all processors
    const int64_t n = a->width, whole = n - n % SUMS;
    double sums[SUMS] = {};  // of squares, which are exact: it does not matter if they are fused
    for (int64_t i = 0; i < whole; i += SUMS)
        for (int64_t j = 0; j < SUMS; ++j) sums[j] += double(g[i + j]) * g[i + j];
    double total = 0;
    for (int64_t i = whole; i < n; ++i) total += double(g[i]) * g[i];
    for (const double sum : sums) total += sum;
    const float weight = a->weights ? a->weights[a->node[a->member[row]]] : 1.0f;
    const double norm = weight > 0 ? std::sqrt(total) / weight : std::sqrt(total);
    const float factor = float(1 / (norm + a->epsilon) * a->limit);  // so torch divides a number
    if (factor >= 1) return;
    for (int64_t i = 0; i < n; ++i) g[i] *= factor;
}

static void clip_row(const Clip* a, int64_t row) {
    clip_gradient(a, row, a->grad + row * a->grad_stride);
}

extern "C" void teleport_clip(const Clip* a) {
    in_pieces(mixer->run, a->threads, a->rows, [&](int64_t, int64_t first, int64_t last) {
        for (int64_t row = first; row < last; ++row) clip_row(a, row);
    });
}

// The directions of AdamW. kept: the moments m and v of each row, and the number of its steps.
struct AdamW {
    int64_t rows, width;
    const float* grad;
    int64_t grad_stride;
    float* kept;
    int64_t kept_stride;
    float* out;
    int64_t out_stride;
    double beta1, beta2, eps;
    int64_t threads;
    const int64_t *node, *member;
    const float* weights;  // of the nodes, which move from the gradients to the directions; null: all 1
};

// Every product is rounded: what the compiler fuses may depend on where a row lies.
ROUNDED static void adamw_direction(const AdamW* a, int64_t row, const float* __restrict g,
                                    float* __restrict out) {
    const FlushToZero flush;
    const bool is_weighted = a->weights;
    const float weight = is_weighted ? a->weights[a->node[a->member[row]]] : 1.0f;
    float* __restrict const m = a->kept + row * a->kept_stride;
    float* __restrict const v = m + a->width;
    const double step = v[a->width] += 1;
    const float old1 = a->beta1, old2 = a->beta2, new1 = 1 - a->beta1, new2 = 1 - a->beta2;
    const float scale = 1 / (1 - std::pow(a->beta1, step)), eps = a->eps;
    const float root = 1 / std::sqrt(1 - std::pow(a->beta2, step));
    for (int64_t i = 0; i < a->width; ++i) {
        const float slope = is_weighted ? g[i] / weight : g[i];
        const float m_old = old1 * m[i], m_new = new1 * slope;
        const float v_old = old2 * v[i], v_new = new2 * slope * slope;
        m[i] = m_old + m_new;
        v[i] = v_old + v_new;
        const float above = scale * m[i], below = root * std::sqrt(v[i]);
        out[i] = above / (below + eps) * weight;
    }
}

static void adamw_row(const AdamW* a, int64_t row) {
    adamw_direction(a, row, a->grad + row * a->grad_stride, a->out + row * a->out_stride);
}

extern "C" void teleport_adamw(const AdamW* a) {
    in_pieces(mixer->run, a->threads, a->rows, [&](int64_t, int64_t first, int64_t last) {
        for (int64_t row = first; row < last; ++row) adamw_row(a, row);
    });
}

struct Compress {
    int64_t rows, width;
    const float* x;
    int64_t x_stride;
    float* out;
    int64_t out_stride;
    const int64_t *key, *member;
    int64_t kind;  // top-k, random-k, sign, QSGD
    int64_t call;  // the number of earlier compressions in the round
    int64_t kept, levels, bucket, threads;
};

// The key of a row in this compression, as `key_of_call` in compressors/base.py.
inline int64_t key_of(const Compress* a, int64_t row) {
    const int64_t first = a->key[a->member[row]];
    return a->call ? hashed(first ^ 0x5BD1E995, uint32_t(a->call - 1)) : first;
}

// QSGD's rounding of the entries from `from` to `end`, which share a scale.
static void round_bucket(const Compress* a, const float* __restrict x, float* __restrict out,
                         int64_t key, int64_t from, int64_t end) {
    uint32_t bits = 0;
    for (int64_t i = from; i < end; ++i) bits = std::max(bits, magnitude(x[i]));
    float most;
    std::memcpy(&most, &bits, sizeof most);
    const double unit = double(most) / a->levels, top = double(a->levels);
    const double divisor = most == 0 ? 1 : unit;
    int32_t random[COLUMNS];  // less 2^31: signed numbers are converted by one instruction
    for (; from < end; from += COLUMNS) {
        const int64_t count = std::min(COLUMNS, end - from);
        for (int64_t i = 0; i < count; ++i)
            random[i] = int32_t(hashed(key, uint32_t(from + i)) ^ 0x80000000u);
        for (int64_t i = 0; i < count; ++i) {
            const float v = x[from + i];
            const double steps = std::fabs(v) / divisor + (random[i] * 0x1p-32 + 0.5);
            // below 2^31, whose truncation is one instruction for many numbers
            const double level = int32_t(std::min(top, steps));
            out[from + i] = std::copysign(float(level * unit), v);
        }
    }
}

static void compress_row(const Compress* a, int64_t row) {
    const float* __restrict const x = a->x + row * a->x_stride;
    float* __restrict const out = a->out + row * a->out_stride;
    const int64_t n = a->width, key = key_of(a, row);
    if (a->kind < 2 && a->kept == n) {
        std::memcpy(out, x, n * sizeof(float));
    } else if (a->kind == 0) {
        keep_largest(x, out, n, a->kept, Magnitudes{});
    } else if (a->kind == 1) {
        const auto random = [=](Vector, int64_t i) { return hashed(key, (Scores)lanes() + uint32_t(i)); };
        keep_largest(x, out, n, a->kept, random);
    } else if (a->kind == 2) {
        double sums[8] = {};  // as one sum would wait for each addition
        for (int64_t i = 0; i < n; ++i) sums[i & 7] += std::fabs(x[i]);
        for (int j = 1; j < 8; ++j) sums[0] += sums[j];
        const float mean = float(sums[0] / n);
        for (int64_t i = 0; i < n; ++i) out[i] = x[i] < 0 ? -mean : mean;
    } else {
        for (int64_t from = 0; from < n; from += a->bucket)
            round_bucket(a, x, out, key, from, std::min(n, from + a->bucket));
    }
}

extern "C" void teleport_compress(const Compress* a) {
    in_pieces(mixer->run, a->threads, a->rows, [&](int64_t, int64_t first, int64_t last) {
        for (int64_t row = first; row < last; ++row) compress_row(a, row);
    });
}

}  // namespace teleport
