// The library of mixing on a CPU: the choice among the ways of pass.hpp, whole.hpp, narrow.hpp,
// equal.hpp and dense.hpp, and the functions that Python calls.

#ifndef _WIN32
#include <dlfcn.h>
#include <sys/mman.h>
#endif

#include "consensus.hpp"
#include "dense.hpp"
#include "differences.hpp"
#include "equal.hpp"
#include "mixing.hpp"
#include "narrow.hpp"
#include "pass.hpp"
#include "whole.hpp"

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

constexpr int64_t NEAR = 4 * 1024 * 1024;  // most bytes of rows that never need tiles for a gossip
constexpr int64_t SPARSE = 16;             // most neighbours of a row, on average, for that
constexpr int64_t FAR = 256 * 1024;        // least bytes of rows that step in an order, or as a whole
constexpr int64_t FEW = 32;                // most y that an order may keep, of many rows
constexpr int64_t TALL = 512;              // least rows of a part whose tiles are narrow
constexpr int64_t WIDE = 512;              // least columns for an order, or for narrow tiles

// Choose the way that suits the matrix and the size of the rows, and mix.
template <class T, class A> void run(const Mix* a) {
    using P = Pass<T, A>;
    P p = pass<T, A>(a);
    const int64_t k = p.k, width = p.width, bytes = k * width * sizeof(T);
    const int threads = int(a->threads);
    const bool past = a->past != 0;
    const teleport::Run how = a->pool ? teleport::run_in_pool : run_in_openmp;
    if (!width || !k) return;
    if (a->differences) return differences(p, a->tile, a->rows, threads, how);
    const bool equal = 2 * p.n_runs < k;  // of equal rows one is summed: that needs a tile
    const bool sparse = p.indptr[k] <= SPARSE * k;
    // Rows that teleport in place are only safe once all of them have been read.
    const bool all_first = (p.source || p.target) && !p.apart();
    if (!equal && (p.n_blocks == 1 || !all_first) && Dense<T, A>::suits(p))
        return Dense<T, A>::run(p, a->rows, threads, how);
    // A gossip needs no tiles while the neighbours of a row fit into the cache.
    const bool is_near = !past && (bytes <= NEAR || p.indptr[k] * (bytes / k) <= CACHE * k);
    if (!equal && sparse && !p.grad && p.apart() && width >= P::V && is_near)
        return run_whole(p, threads, how);
    if (p.n_runs == 1 && p.indptr[1] == k && width >= WIDE)
        return (p.grad ? Equal<true, T, A>::run : Equal<false, T, A>::run)(p, threads, how);
    // Looking for an order takes as long as mixing some columns.
    if (sparse && width >= WIDE && !all_first) {
        const bool tall = k >= 128 * p.n_blocks;
        if (p.as_they_lie(even(width, IN_ORDER), past)) {
            const Order o = tall ? order(k, p.indptr, p.indices, k / 4) : Order{};
            const auto lying = past ? &P::template run_lying<true> : &P::template run_lying<false>;
            if (o.size) return (p.*lying)(o, threads, how);
        } else if (p.grad ? !equal && (past || bytes >= FAR) : tall && past) {
            const Order o = order(k, p.indptr, p.indices, std::clamp<int64_t>(k / 2, 8, FEW));
            const auto in_order =
                p.grad ? &P::template run_in_order<A> : &P::template run_in_order<T>;
            // A line that has just been read is overwritten faster in the cache than past it.
            if (o.size) return (p.*in_order)(o, threads, past && p.apart(), how);
        }
    }
    // Tiles are of no use if there is only one, or if even a narrow one exceeds the cache.
    const bool one_tile = a->rows == k && width <= a->tile && bytes >= FAR;
    const bool too_tall = !past && a->rows * a->tile * int64_t(sizeof(A)) > 4 * CACHE;
    if (!equal && width >= P::V && (one_tile || too_tall)) return run_whole(p, threads, how);
    const bool narrow = !equal && a->rows >= TALL && width >= WIDE;
    // Narrow tiles of four tensors touch more pages than the processor keeps track of. So if out can
    // hold y without rounding, it gets the steps of whole rows, and is then mixed in place.
    if constexpr (std::is_same_v<T, A>)
        if (narrow && p.grad && !p.source && !p.target) {
            step_whole(p, p.out, p.out_stride, threads, how);
            p.x = p.out, p.x_stride = p.out_stride, p.grad = p.momentum = nullptr;
            return p.template run_with<T>(a->tile, a->rows, threads, false, how);
        }
    if (narrow && past)
        return (p.grad ? Narrow<A, T, A>::run : Narrow<T, T, A>::run)(p, a->rows, threads, how);
    if (narrow && p.grad) return run_whole(p, threads, how);
    const auto all = p.grad ? &P::template run_with<A> : &P::template run_with<T>;
    (p.*all)(a->tile, a->rows, threads, past, how);
}

// Tell whether k numbers are rows of a tensor that has so many. Null stands for its first k rows.
inline bool are_rows(const int64_t* numbers, int64_t k, int64_t rows) {
    const auto is_row = [rows](int64_t number) { return 0 <= number && number < rows; };
    return !numbers || std::all_of(numbers, numbers + k, is_row);
}

// Tell whether k of so many rows differ, by marking them: sorting takes longer than mixing short rows.
inline bool are_distinct(const int64_t* numbers, int64_t k, int64_t rows) {
    if (!numbers) return true;
    char* const seen = scratch(rows);
    for (int64_t i = 0; i < k; ++i) seen[numbers[i]] = 0;
    return std::none_of(numbers, numbers + k, [seen](int64_t row) { return seen[row]++; });
}

// Return this thread's memory with k copies of a step size.
template <class A> const void* copies(double lr, int64_t k) {
    A* const rates = (A*)teleport::scratch<struct Rates>(k * sizeof(A));
    std::fill(rates, rates + k, A(lr));
    return rates;
}

}  // namespace

// A mix that Python has checked, to be repeated on other tensors of the same shapes and strides.
struct Plan {
    Mix mix;
    int64_t x_rows, out_rows;
};

// What changes from call to call. Python packs it, since ctypes converts single arguments slowly.
struct Call {
    const Plan* plan;
    void *x, *out, *grad, *momentum, *lr;
    const int64_t *source, *target;
    double rate, beta, decay;
};

extern "C" {

// The sizes of the structures that Python mirrors.
const int64_t* teleport_kernels_sizes() {
    static const int64_t sizes[] = {sizeof(Mix), sizeof(Plan)};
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

// The same for a plan with other tensors and numbers. Without lr, all rows have the step size `rate`.
// Return 2, with nothing written, for an invalid source or target. Threads may share a plan.
int teleport_kernels_repeat(const Call* call) {
    const auto [plan, x, out, grad, momentum, lr, source, target, rate, beta, decay] = *call;
    Mix a = plan->mix;
    if (!are_rows(source, a.k, plan->x_rows) || !are_rows(target, a.k, plan->out_rows)) return 2;
    if (!are_distinct(target, a.k, plan->out_rows)) return 2;
    a.x = x, a.out = out, a.grad = grad, a.momentum = momentum, a.lr = lr;
    a.source = source, a.target = target, a.beta = beta, a.decay = decay;
    if (grad && !lr) a.lr = a.dtype == 1 ? copies<double>(rate, a.k) : copies<float>(rate, a.k);
    return teleport_kernels_mix(&a);
}

// Ask Linux for huge pages in memory that is about to be written for the first time.
void teleport_kernels_advise_huge_pages(void* memory, int64_t bytes) {
#ifdef MADV_HUGEPAGE
    constexpr uintptr_t PAGE = 2 << 20;
    const uintptr_t first = (uintptr_t(memory) + PAGE - 1) / PAGE * PAGE;
    const uintptr_t last = (uintptr_t(memory) + bytes) / PAGE * PAGE;
    if (first < last) madvise((void*)first, last - first, MADV_HUGEPAGE);
#endif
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
