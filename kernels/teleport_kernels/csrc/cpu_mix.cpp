// The library of mixing on a CPU: the choice among the ways of pass.hpp and narrow.hpp, and the
// functions that Python calls.

#ifndef _WIN32
#include <dlfcn.h>
#endif

#include "consensus.hpp"
#include "differences.hpp"
#include "mixing.hpp"
#include "narrow.hpp"
#include "pass.hpp"

namespace {

// OpenMP's functions in the library that torch has loaded. They are looked up, and not compiled in,
// so that no other copy of OpenMP is needed or started.
struct OpenMP {
    void (*parallel)(void (*)(void*), void*, unsigned threads, unsigned flags);
    int (*thread)();
    int (*threads)();

    static const OpenMP& instance() {
#ifdef _WIN32  // torch's OpenMP has other functions there: loops run on the pool
        static const OpenMP found{};
#else
        static const OpenMP found{
            (decltype(parallel))dlsym(RTLD_DEFAULT, "GOMP_parallel"),
            (decltype(thread))dlsym(RTLD_DEFAULT, "omp_get_thread_num"),
            (decltype(threads))dlsym(RTLD_DEFAULT, "omp_get_num_threads"),
        };
#endif
        return found;
    }
};

// Run a loop on torch's own threads. After an operation of torch they keep looking for work for a
// while, and other threads would have to share the cores with them.
inline void run_in_openmp(int64_t most, int64_t n, teleport::Pool::Body body, void* context) {
    const OpenMP& openmp = OpenMP::instance();
    if (most < 2 || !openmp.parallel || !openmp.thread || !openmp.threads)
        return teleport::run_in_pool(most, n, body, context);
    struct Loop {
        const OpenMP& openmp;
        int64_t n;
        teleport::Pool::Body body;
        void* context;
    } loop{openmp, n, body, context};
    const auto part = [](void* data) {
        const Loop& l = *static_cast<Loop*>(data);
        const int64_t thread = l.openmp.thread(), threads = l.openmp.threads();
        const int64_t last = l.n * (thread + 1) / threads;
        for (int64_t i = l.n * thread / threads; i < last; ++i) l.body(l.context, i, thread);
    };
    openmp.parallel(part, &loop, unsigned(most), 0);
}

using teleport::Mix;

template <class T, class A> Pass<T, A> pass(const Mix* a) {
    return {a->k, a->width, a->indptr, a->indices, a->n_runs, a->runs, a->n_blocks, a->blocks,
            (const A*)a->weights, (const T*)a->x, a->x_stride, a->source, (const T*)a->grad,
            a->grad_stride, (T*)a->momentum, a->momentum_stride, (const A*)a->lr, A(a->beta),
            A(a->decay), a->nesterov != 0, (T*)a->out, a->out_stride, a->target,
            A(a->least_momentum), a->betas};
}

constexpr int64_t NEAR = 8 * 1024 * 1024;  // most bytes of rows that are summed without tiles
constexpr int64_t FEW = 32;                // most y that an order may keep
constexpr int64_t TALL = 512;              // least rows of a part whose tiles are narrow
constexpr int64_t WIDE = 512;              // least columns for an order, or for narrow tiles

// Choose the way that suits the matrix and the size of the rows, and mix.
template <class T, class A> void run(const Mix* a) {
    using P = Pass<T, A>;
    const P p = pass<T, A>(a);
    const int64_t k = p.k, width = p.width;
    const int threads = int(a->threads);
    const bool past = a->past != 0;
    const teleport::Run how = a->pool ? teleport::run_in_pool : run_in_openmp;
    if (!width) return;
    if (a->differences) return differences(p, a->tile, a->rows, threads, how);
    const bool equal = 2 * p.n_runs < k;  // of equal rows one is summed: that needs a tile
    const bool near = width >= P::STRIP && k * width * int64_t(sizeof(T)) <= NEAR;
    if (!equal && near && p.as_they_lie(width, past))
        return teleport::in_pieces(how, threads, k, [&](int64_t, int64_t first, int64_t last) {
            p.template sum<false>({p.out, p.out_stride, nullptr, 0, width}, p.x, p.x_stride, first,
                                  last);
        });
    if (k >= 128 && p.n_runs == 1 && past) return p.run_equal(threads, how);
    // Looking for an order takes as long as mixing some columns.
    if (k >= 128 * p.n_blocks && p.indptr[k] <= 16 * k && width >= WIDE && p.apart()) {
        if (p.as_they_lie(even(width, IN_ORDER), past)) {
            const Order o = order(k, p.indptr, p.indices, k / 4);
            const auto lying = past ? &P::template run_lying<true> : &P::template run_lying<false>;
            if (o.size) return (p.*lying)(o, threads, how);
        } else if (past) {
            const Order o = order(k, p.indptr, p.indices, FEW);
            const auto in_order =
                p.grad ? &P::template run_in_order<A> : &P::template run_in_order<T>;
            if (o.size) return (p.*in_order)(o, threads, how);
        }
    }
    if (past && !equal && a->rows >= TALL && width >= WIDE)
        return (p.grad ? Narrow<A, T, A>::run : Narrow<T, T, A>::run)(p, a->rows, threads, how);
    const auto all = p.grad ? &P::template run_with<A> : &P::template run_with<T>;
    (p.*all)(a->tile, a->rows, threads, past, how);
}

}  // namespace

extern "C" {

// The sizes of the structures that Python mirrors.
const int64_t* teleport_kernels_sizes() {
    static const int64_t sizes[] = {sizeof(Mix)};
    return sizes;
}

// Return 0, or 1 for a dtype that this build does not know.
int teleport_kernels_mix(const Mix* a) {
    switch (a->dtype) {
        case 0: run<float, float>(a); return 0;
        case 1: run<double, double>(a); return 0;
        case 2: run<BF16, float>(a); return 0;
#ifdef TK_HALF
        case 3: run<_Float16, float>(a); return 0;
#endif
        default: return 1;
    }
}

// The same with other x and out. Any number of threads may use one plan.
int teleport_kernels_gossip(const Mix* plan, const void* x, void* out) {
    Mix a = *plan;
    a.x = x;
    a.out = out;
    return teleport_kernels_mix(&a);
}

const teleport::Mixer* teleport_kernels_mixer() {
    static const teleport::Mixer mixer{
        teleport::run_in_pool,
        teleport_kernels_mix,
        [](const Mix* a) { return int64_t(a->k * pass<float, float>(a).pitch() * sizeof(float)); },
        [](const Mix* a, void* y, const int64_t* rows, int64_t n) {
            const auto p = pass<float, float>(a);
            for (int64_t i = 0; i < n; ++i) p.step_row((float*)y, rows[i]);
        },
        [](const Mix* a, const void* y, const int64_t* rows, int64_t n) {
            const auto p = pass<float, float>(a);
            if (a->differences) return difference_rows(p, (const float*)y, rows, n);
            for (int64_t i = 0; i < n; ++i) p.sum_row((const float*)y, rows[i]);
        },
        [](const Mix* a, const int64_t* rows, int64_t n) {
            const auto p = pass<float, float>(a);
            if (a->differences) return difference_alone(p, rows, n);
            for (int64_t i = 0; i < n; ++i) p.alone_row(rows[i]);
        },
    };
    return &mixer;
}

int teleport_kernels_consensus(int64_t dtype, int64_t groups, int64_t width, const int64_t* starts,
                               const void* x, int64_t stride, void* mean, void* distance,
                               int64_t block, int64_t tile, int64_t threads, int64_t pool) {
#define TK_CONSENSUS(T, A)                                                                        \
    consensus<T, A>(groups, width, starts, (const T*)x, stride, (A*)mean, (A*)distance, block,    \
                    tile, int(threads), pool ? teleport::run_in_pool : run_in_openmp)
    switch (dtype) {
        case 0: TK_CONSENSUS(float, float); return 0;
        case 1: TK_CONSENSUS(double, double); return 0;
        case 2: TK_CONSENSUS(BF16, float); return 0;
#ifdef TK_HALF
        case 3: TK_CONSENSUS(_Float16, float); return 0;
#endif
        default: return 1;
    }
}
}
