// Tapes: the recorded calls of many rounds, made one after the other or as stages of rows.

#include "learning.hpp"
#include "normals.hpp"
#include "operations.hpp"
#include "stages.hpp"

#include <array>
#include <map>
#include <memory>
#include <vector>

using namespace teleport;

extern "C" {

// out <- n normals times scale of the stream with that key (2); false where this is not built.
bool teleport_normals([[maybe_unused]] const uint64_t* key, [[maybe_unused]] int64_t n,
                      [[maybe_unused]] float scale, [[maybe_unused]] float* out) {
#ifdef TELEPORT_NORMALS
    static const Ziggurat ziggurat;
    Philox words(key);
    ziggurat.fill(words, n, scale, out);
    return true;
#else
    return false;
#endif
}

void teleport_use(const Mixer* other) { mixer = other; }

struct Copy {
    int64_t rows, width;
    const float* from;
    float* to;
    int64_t threads;
};

void teleport_copy(const Copy* a) {
    in_pieces(mixer->run, a->threads, a->rows, [&](int64_t, int64_t first, int64_t last) {
        const int64_t at = first * a->width, n = (last - first) * a->width;
        std::memcpy(a->to + at, a->from + at, n * sizeof(float));
    });
}

// A recorded call, and the phase that its time counts to.
struct Call {
    void (*run)(const void*);
    const void* arguments;
    int64_t phase;
};

// The sizes of the structures that native/calls.py mirrors, in its order.
const int64_t* teleport_sizes() {
    static const int64_t sizes[] = {
        sizeof(Rows),  sizeof(Layer),     sizeof(Network), sizeof(Images), sizeof(Gradient),
        sizeof(Score), sizeof(Quadratic), sizeof(Term),    sizeof(Sum),    sizeof(AdamW),
        sizeof(Compress), sizeof(Copy), sizeof(Call)};
    return sizes;
}

// The calls of a block of rounds, and the same as stages, unless they are better made call by call.
struct Tape {
    std::vector<Call> calls;
    std::unique_ptr<Groups> groups;  // or null: call by call
    std::vector<Stage> stages;
    std::vector<int64_t> begins;  // of each call's stages, and their end
    std::map<std::array<const int64_t*, 4>, Needs> needs;  // by two matrices
    int64_t shared = 0;  // bytes of one of the two buffers
    bool moves = false;  // whether matrices are others in every block

    void add(const Call& call, decltype(Stage::make) make, int which = 0,
             const Needs* needed = nullptr) {
        stages.push_back({make, call.arguments, call.phase, which, needed});
    }
};

// Return whether every row is a block: it needs no other, as in a step without gossip.
static bool alone(const Mix* m) { return m->n_blocks == m->k; }

// Return whether sums over whole rows, which read y from memory, are no slower than sums over tiles,
// which have it in the cache. Measured: if a thread's sums read what its core's cache holds, or if
// rows and neighbours are few. Tiles are better for many equal rows, which they sum once, and for
// blocks smaller than a thread's rows.
static bool suits_stages(const Mix* m, int64_t threads) {
    constexpr int64_t NEAR = 2 * 1024 * 1024, FEW_ROWS = 16, FEW_NEIGHBOURS = 8;
    if (m->dtype || m->source || m->target || m->past) return false;
    if (alone(m)) return true;
    if (3 * m->n_runs < m->k) return false;
    const int64_t entries = m->indptr[m->k], read = entries * (mixer->space(m) / m->k);
    if (m->k <= FEW_ROWS * threads && entries <= FEW_NEIGHBOURS * m->k) return true;
    int64_t largest = 0;
    for (int64_t b = 0; b < m->n_blocks; ++b)
        largest = std::max(largest, m->blocks[b + 1] - m->blocks[b]);
    return largest > m->k / threads && read <= NEAR * threads;
}

// Add the stages of all calls. Returns false if a call is unknown, has other rows or suits no stages.
static bool add_stages(Tape* tape, int64_t rows, int64_t threads) {
    const Mix* before = nullptr;
    int which = 0;
    for (const Call& call : tape->calls) {
        const auto is = [&](auto* function) { return call.run == (void (*)(const void*))function; };
        tape->begins.push_back(int64_t(tape->stages.size()));
        if (is(teleport_gradient)) {
            if (((const Gradient*)call.arguments)->rows.n != rows) return false;
            tape->add(call, [](const void* a, char*, const int64_t* r, int64_t n, int64_t thread) {
                gradient_rows((const Gradient*)a, r, n, thread);
            });
        } else if (is(teleport_quadratic)) {
            if (((const Quadratic*)call.arguments)->rows.n != rows) return false;
            tape->add(call, [](const void* a, char*, const int64_t* r, int64_t n, int64_t) {
                quadratic_rows((const Quadratic*)a, r, n);
            });
        } else if (is(teleport_combine)) {
            if (((const Sum*)call.arguments)->rows != rows) return false;
            tape->add(call, [](const void* a, char*, const int64_t* r, int64_t n, int64_t) {
                const Sum* const sum = (const Sum*)a;
                for (int64_t i = 0; i < n; ++i)
                    for (int64_t c = 0; c < sum->width; c += COLUMNS) combine_part(sum, r[i], c);
            });
        } else if (is(teleport_adamw)) {
            if (((const AdamW*)call.arguments)->rows != rows) return false;
            tape->add(call, [](const void* a, char*, const int64_t* r, int64_t n, int64_t) {
                for (int64_t i = 0; i < n; ++i) adamw_row((const AdamW*)a, r[i]);
            });
        } else if (is(teleport_compress)) {
            if (((const Compress*)call.arguments)->rows != rows) return false;
            tape->add(call, [](const void* a, char*, const int64_t* r, int64_t n, int64_t) {
                for (int64_t i = 0; i < n; ++i) compress_row((const Compress*)a, r[i]);
            });
        } else if (is(mixer->mix)) {
            const Mix* const mix = (const Mix*)call.arguments;
            if (mix->k != rows || !suits_stages(mix, threads)) return false;
            if (alone(mix)) {
                tape->add(call, [](const void* a, char*, const int64_t* r, int64_t n, int64_t) {
                    mixer->alone((const Mix*)a, r, n);
                });
                continue;
            }
            if (!before) before = mix;
            const auto [known, fresh] = tape->needs.try_emplace(
                {mix->indptr, mix->indices, before->indptr, before->indices});
            if (fresh) known->second = tape->groups->needs(*mix, *before);
            tape->add(call, [](const void* a, char* y, const int64_t* r, int64_t n, int64_t) {
                mixer->step((const Mix*)a, y, r, n);
            }, which);
            tape->add(call, [](const void* a, char* y, const int64_t* r, int64_t n, int64_t) {
                mixer->sum((const Mix*)a, y, r, n);
            }, which, &known->second);
            tape->shared = std::max(tape->shared, mixer->space(mix));
            which = 1 - which;
            before = mix;
        } else {
            return false;
        }
    }
    tape->begins.push_back(int64_t(tape->stages.size()));
    return true;
}

// order: (rows) as in Rows.
Tape* teleport_tape(const Call* calls, int64_t n, const int64_t* order, int64_t rows,
                    int64_t threads) {
    Tape* const tape = new Tape{{calls, calls + n}, {}, {}, {}, {}};
    if (threads < 2 || rows < threads) return tape;
    tape->groups.reset(new Groups(order, rows, threads));
    if (!add_stages(tape, rows, threads)) tape->groups.reset();
    return tape;
}

void teleport_moves(Tape* tape) { tape->moves = true; }

// Find again which groups the calls first .. last - 1 wait for, as their matrices have changed.
static void need_anew(Tape* tape, int64_t first, int64_t last) {
    const Mix* before = nullptr;
    for (int64_t i = 0; i < last; ++i) {
        if (tape->calls[i].run != (void (*)(const void*))mixer->mix) continue;
        const Mix* const mix = (const Mix*)tape->calls[i].arguments;
        if (alone(mix)) continue;
        if (!before) before = mix;
        if (i >= first)
            tape->needs.at({mix->indptr, mix->indices, before->indptr, before->indices}) =
                tape->groups->needs(*mix, *before);
        before = mix;
    }
}

int teleport_staged(const Tape* tape) { return tape->groups != nullptr; }

void teleport_forget(Tape* tape) { delete tape; }

// Make the calls first .. last - 1. copies: are made before, in no phase. seconds: receives the time by
// phase. ends: if not null, calls are made one by one, and it receives when each ended, in seconds
// from the start.
void teleport_replay(Tape* tape, const Copy* copies, int64_t n_copies, int64_t first, int64_t last,
                     double* seconds, double* ends) {
    for (int64_t i = 0; i < n_copies; ++i) teleport_copy(copies + i);
    if (tape->groups && !ends) {
        if (tape->moves) need_anew(tape, first, last);
        static thread_local std::vector<Vector> shared;  // new memory costs as much as some rounds
        shared.resize(std::max(shared.size(), size_t(2 * tape->shared) / sizeof(Vector)));
        const int64_t from = tape->begins[first];
        tape->groups->make(mixer->run, tape->stages.data() + from, tape->begins[last] - from,
                           (char*)shared.data(), tape->shared, seconds);
        return;
    }
    const auto start = Clock::now();
    auto began = start;
    for (int64_t i = first; i < last; ++i) {
        const Call& call = tape->calls[i];
        call.run(call.arguments);
        const auto now = Clock::now();
        seconds[call.phase] += between(began, now);
        if (ends) ends[i - first] = between(start, now);
        began = now;
    }
}
}
