// The library of mixing on a CPU: the functions that Python calls. paths.hpp chooses how to mix.

#ifndef _WIN32
#include <dlfcn.h>
#endif
#include <unistd.h>

#include "consensus.hpp"
#include "differences.hpp"
#include "mixing.hpp"
#include "paths.hpp"

extern "C" int teleport_kernels_mix(const teleport::Mix* a);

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

// The process that may use OpenMP; 0: any. In a fork, OpenMP would wait for its parent's threads.
int64_t openmp_process = 0;

// Run a loop on torch's own threads. After an operation of torch they keep looking for work for a
// while, and other threads would have to share the cores with them.
inline void run_in_openmp(int64_t most, int64_t n, teleport::Pool::Body body, void* context) {
    const OpenMP& openmp = OpenMP::instance();
    const bool has_openmp = openmp.parallel && openmp.thread && openmp.threads;
    if (most < 2 || n < 2 || !has_openmp || (openmp_process && openmp_process != getpid()))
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

// Mix keeps the names of its fields, since programs of users include mixing.hpp.
template <class T, class A> Pass<T, A> pass(const Mix* a) {
    return {.k = a->k,
            .width = a->width,
            .indptr = a->indptr,
            .indices = a->indices,
            .n_runs = a->n_runs,
            .runs = a->runs,
            .n_blocks = a->n_blocks,
            .blocks = a->blocks,
            .weights = (const A*)a->weights,
            .x = (const T*)a->x,
            .x_stride = a->x_stride,
            .source = a->source,
            .grad = (const T*)a->grad,
            .grad_stride = a->grad_stride,
            .momentum = (T*)a->momentum,
            .momentum_stride = a->momentum_stride,
            .lr = (const A*)a->lr,
            .beta = A(a->beta),
            .weight_decay = A(a->decay),
            .nesterov = a->nesterov != 0,
            .out = (T*)a->out,
            .out_stride = a->out_stride,
            .target = a->target,
            .least_momentum = A(a->least_momentum),
            .betas = a->betas,
            .tile_columns = a->tile,
            .tile_rows = a->rows,
            .threads = a->threads,
            .is_non_temporal = a->past != 0,
            .loop = a->pool ? teleport::run_in_pool : run_in_openmp};
}

template <class T, class A> const char* run(const Mix* a, const char* path) {
    if (!a->width || !a->k) return "empty";
    const Pass<T, A> p = pass<T, A>(a);
    if (!a->differences) return Paths<T, A>::run(p, path);
    // These have only one path, so any name forces it.
    differences(path ? p : p.on(Paths<T, A>::threads_of_tiles(p)));
    return "differences";
}

// Mix by the named path, or without a name by the one that pays, and return its name. Return null,
// with nothing written, if the named one cannot compute the mix, or this build lacks the dtype.
const char* mix_by(const Mix* a, const char* path) {
    switch (a->dtype) {
        case 0: return run<float, float>(a, path);
        case 1: return run<double, double>(a, path);
        case 2: return run<BF16, float>(a, path);
#ifdef TK_HALF
        case 3: return run<_Float16, float>(a, path);
#endif
        default: return nullptr;
    }
}

// Return the status of a call. An exception that reached Python would end the process.
template <class Body> int status_of(Body body) {
    try {
        return body();
    } catch (const std::bad_alloc&) {
        return teleport::NO_MEMORY;
    }
}

// Tell whether k numbers are rows of a tensor that has so many. Null stands for its first k rows.
inline bool are_rows(const int64_t* numbers, int64_t k, int64_t rows) {
    const auto is_row = [rows](int64_t number) { return 0 <= number && number < rows; };
    return !numbers || std::all_of(numbers, numbers + k, is_row);
}

// Tell whether k of so many rows differ, by marking them: sorting takes longer than mixing short rows.
inline bool are_distinct(const int64_t* numbers, int64_t k, int64_t rows) {
    if (!numbers) return true;
    const Buffer<char> buffer(rows);
    char* const seen = buffer.data;
    for (int64_t i = 0; i < k; ++i) seen[numbers[i]] = 0;
    return std::none_of(numbers, numbers + k, [seen](int64_t row) { return seen[row]++; });
}

// Mix with the same learning rate for all rows.
template <class A> int mix_at_rate(Mix a, double rate) {
    const Buffer<A, Rates> rates(a.k);
    std::fill(rates.data, rates.data + a.k, A(rate));
    a.lr = rates.data;
    return teleport_kernels_mix(&a);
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
    double rate, beta, weight_decay;
};

extern "C" {

// The sizes of the structures that Python mirrors.
const int64_t* teleport_kernels_sizes() {
    static const int64_t sizes[] = {sizeof(Mix), sizeof(Plan)};
    return sizes;
}

// Return the name of the i-th path, or null after the last.
const char* teleport_kernels_path(int64_t i) {
    const auto& paths = Paths<float, float>::ALL;
    return i < int64_t(std::size(paths)) ? paths[i].name : nullptr;
}

void teleport_kernels_use_openmp_in(int64_t process) { openmp_process = process; }

// Call `mix_by`, and store what it returns.
int teleport_kernels_mix_by(const Mix* a, const char* path, const char** name) {
    return status_of([&] {
        *name = mix_by(a, path);
        return teleport::DONE;
    });
}

// Mix, and return a Status.
int teleport_kernels_mix(const Mix* a) {
    return status_of([&] { return mix_by(a, nullptr) ? teleport::DONE : teleport::UNKNOWN_DTYPE; });
}

// The same for a plan with other tensors and numbers. Without lr, all rows step by `rate`.
// Nothing is written for an invalid source or target. Threads may share a plan.
int teleport_kernels_repeat(const Call* call) {
    return status_of([call]() -> int {
        const auto [plan, x, out, grad, momentum, lr, source, target, rate, beta, weight_decay] = *call;
        Mix a = plan->mix;
        const bool exist = are_rows(source, a.k, plan->x_rows) && are_rows(target, a.k, plan->out_rows);
        if (!exist || !are_distinct(target, a.k, plan->out_rows)) return teleport::INVALID_ROWS;
        a.x = x, a.out = out, a.grad = grad, a.momentum = momentum, a.lr = lr;
        a.source = source, a.target = target, a.beta = beta, a.decay = weight_decay;
        if (!grad || lr) return teleport_kernels_mix(&a);
        return a.dtype == 1 ? mix_at_rate<double>(a, rate) : mix_at_rate<float>(a, rate);
    });
}

void teleport_kernels_advise_huge_pages(void* memory, int64_t bytes) {
    advise_huge_pages(memory, bytes);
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
    return status_of([&] {
        switch (dtype) {
            case 0: TK_CONSENSUS(float, float); break;
            case 1: TK_CONSENSUS(double, double); break;
            case 2: TK_CONSENSUS(BF16, float); break;
#ifdef TK_HALF
            case 3: TK_CONSENSUS(_Float16, float); break;
#endif
            default: return teleport::UNKNOWN_DTYPE;
        }
        return teleport::DONE;
    });
}
}
