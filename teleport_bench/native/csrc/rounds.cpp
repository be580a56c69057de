// Tapes: the recorded calls of many rounds, made one after the other, in tiles, or as stages of rows.

#include "convex.hpp"
#include "learning.hpp"
#include "normals.hpp"
#include "operations.hpp"
#include "row_functions.hpp"
#include "stages.hpp"
#include "tiles.hpp"

#include <array>
#include <map>
#include <memory>
#include <optional>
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

// Batches that are drawn with replacement, as `Replacement` of problems/samplers.py does in NumPy.
struct Batches {
    const uint64_t* key;  // (2)
    int64_t nodes, width;
    const int32_t* shards;  // (nodes, width)
    const int32_t* sizes;   // (nodes); null: all shards are as large as `width`
    int64_t n, batch;
    const int64_t* holders;  // (n)
    int32_t* out;            // (n, batch)
};

// Returns false for a holder without samples.
bool teleport_batches(const Batches* arguments) {
    const Batches a = *arguments;
    Philox words(a.key);
    for (int64_t i = 0; i < a.n; ++i) {
        const int64_t node = a.holders[i];
        if (node < 0 || node >= a.nodes) return false;
        const int64_t size = a.sizes ? a.sizes[node] : a.width;
        if (size < 1 || size > a.width) return false;
        words.choose(a.shards + node * a.width, uint32_t(size), a.batch, a.out + i * a.batch);
    }
    return true;
}

void teleport_use(const Mixer* other) { mixer = other; }

struct Copy {
    int64_t rows, row_bytes;
    const char* from;
    char* to;
    int64_t threads;
};

void teleport_copy(const Copy* a) {
    in_pieces(mixer->run, a->threads, a->rows, [&](int64_t, int64_t first, int64_t last) {
        const int64_t at = first * a->row_bytes;
        std::memcpy(a->to + at, a->from + at, (last - first) * a->row_bytes);
    });
}

// A copy between a row for each model, and the rows of their nodes in a tensor for all nodes.
struct AtNodes {
    int64_t rows, row_bytes;
    char *of_nodes, *of_models;
    const int64_t *node, *member, *home;
    int64_t stores, threads;
};

void teleport_at_nodes(const AtNodes* a) {
    in_pieces(mixer->run, a->threads, a->rows, [&](int64_t, int64_t first, int64_t last) {
        for (int64_t row = first; row < last; ++row) {
            char* const kept = a->of_nodes + (a->node[a->member[row]] + a->home[row]) * a->row_bytes;
            char* const used = a->of_models + row * a->row_bytes;
            std::memcpy(a->stores ? kept : used, a->stores ? used : kept, a->row_bytes);
        }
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
        sizeof(Rows),    sizeof(Layer),    sizeof(Dropout),  sizeof(Network),   sizeof(Tokens),
        sizeof(Images),  sizeof(Gradient), sizeof(Score),    sizeof(Quadratic), sizeof(Term),
        sizeof(Sum),     sizeof(AdamW),    sizeof(Compress), sizeof(Copy),      sizeof(Call),
        sizeof(Batches), sizeof(Sliced),   sizeof(Convex),   sizeof(Clip),      sizeof(AtNodes),
        sizeof(Piece),   sizeof(Joined),   sizeof(Chunks),   sizeof(Cosines)};
    return sizes;
}
}

// The sum of a mix, the gradient at its result, and the step of the next mix, as one stage. A row
// passes all three while it is in the cache, and only the step's result is written to memory. The
// tensors between them are skipped, so a replay must go on until later calls have overwritten them.
struct Fused {
    const Mix *sum, *step;
    const Gradient* gradient;
    const Clip* clip;    // of the gradient, or null
    const AdamW* adamw;  // which turns it into the step's direction, or null
    int64_t mix_phase, gradient_phase;
    int from;       // the buffer that the sum reads
    int64_t until;  // the last of these later calls

    void make(Turn& turn) const {
        float* const x = (float*)scratch<Fused>((sum->width + 16) * sizeof(float));
        float* const y = (float*)turn.shared[1 - from];
        float* const for_adamw = adamw ? (float*)scratch<AdamW>(sum->width * sizeof(float)) : nullptr;
        Mix to_x = *sum, in_y = *step;
        to_x.out = x, to_x.out_stride = 0;
        in_y.x = x, in_y.x_stride = 0;
        in_y.grad = y, in_y.grad_stride = mixer->space(step) / step->k / sizeof(float);
        Learner learner{*gradient, turn.thread};
        const bool plain = !clip && !adamw && !step->momentum && step->decay == 0 && learner.can_step();
        for (const int64_t* row = turn.rows; row < turn.rows + turn.n; ++row) {
            mixer->sum(&to_x, turn.shared[from], row, 1);
            turn.count(mix_phase);
            const float* const lr = plain ? (const float*)step->lr + *row : nullptr;
            float *const direction = y + *row * in_y.grad_stride, *const grad = adamw ? for_adamw : direction;
            learner.gradient(*row, x, grad, lr);
            if (clip) clip_gradient(clip, *row, grad);
            turn.count(gradient_phase);
            if (adamw) adamw_direction(adamw, *row, grad, direction);
            if (!plain) mixer->step(&in_y, y, row, 1);
        }
    }
};

// The calls of a block of rounds, and the same as stages, unless they are better made call by call.
struct Tape {
    std::vector<Call> calls;
    int64_t rows;
    std::unique_ptr<Groups> groups;   // or null: call by call
    std::unique_ptr<Groups> batches;  // the rows that share a batch; null if the tensors are small
    std::vector<Stage> stages;
    std::vector<int64_t> begins;     // of each call's stages, and their end
    std::map<int64_t, Fused> fused;  // by the first of the stages that each replaces
    std::map<std::array<const int64_t*, 4>, Needs> needs;  // by two matrices
    int64_t shared = 0;  // bytes of one of the two buffers
    bool moves = false;  // whether matrices are others in every block

    // Return the arguments of call i if it is one of this function, and else null.
    template <class Result, class Arguments>
    const Arguments* of(Result (*function)(const Arguments*), size_t i) const {
        const bool found = i < calls.size() && (void*)calls[i].run == (void*)function;
        return found ? (const Arguments*)calls[i].arguments : nullptr;
    }

    // Return call i as a stage if each row only needs itself, and else an empty function.
    std::function<void(Turn&)> by_row(int64_t i) const {
        const auto each = [](auto* arguments, auto* make) {
            return [=](Turn& t) {
                for (int64_t r = 0; r < t.n; ++r) make(arguments, t.rows[r]);
            };
        };
        if (auto* a = of(teleport_gradient, i); a && a->rows.n == rows)
            return [=](Turn& t) { gradient_rows(a, t.rows, t.n, t.thread); };
        if (auto* a = of(teleport_quadratic, i); a && a->rows.n == rows)
            return [=](Turn& t) { quadratic_rows(a, t.rows, t.n); };
        if (auto* a = of(teleport_convex, i); a && a->rows.n == rows)
            return [=](Turn& t) { convex_rows(a, t.rows, t.n); };
        if (auto* a = of(teleport_combine, i); a && a->rows == rows) return each(a, combine_row);
        if (auto* a = of(teleport_clip, i); a && a->rows == rows) return each(a, clip_row);
        if (auto* a = of(teleport_adamw, i); a && a->rows == rows) return each(a, adamw_row);
        if (auto* a = of(teleport_compress, i); a && a->rows == rows) return each(a, compress_row);
        if (auto* a = of(mixer->mix, i); a && a->k == rows && suits_rows(a) && alone(a))
            return [=](Turn& t) { mixer->alone(a, t.rows, t.n); };
        return {};
    }

    // Return a gradient and as many of the next calls, before `last`, as a row can pass while it is in
    // the cache. Sums at their end are left to the tiles of the gossip that follows.
    std::vector<Stage> with_gradient(int64_t first, int64_t last) const {
        std::vector<Stage> found;
        if (!batches || !of(teleport_gradient, first)) return found;
        size_t n = 0;
        for (int64_t i = first; i < last; ++i) {
            auto make = by_row(i);
            if (!make) break;
            found.push_back({std::move(make), calls[i].phase});
            if (!of(teleport_combine, i) && !of(mixer->mix, i)) n = found.size();
        }
        found.resize(n);
        return found;
    }

    // Return as many of the calls first .. last - 1 as can be made together in tiles.
    Tiled tiled(int64_t first, int64_t last) const {
        Tiled found;
        for (int64_t i = first; i < last; ++i)
            if (!found.add(of(teleport_combine, i)) && !found.add(of(mixer->mix, i))) break;
        return found;
    }

    // Return the stages of the calls first .. last - 1.
    std::vector<Stage> stages_of(int64_t first, int64_t last) const {
        std::vector<Stage> found;
        for (int64_t s = begins[first]; s < begins[last]; ++s) {
            found.push_back(stages[s]);
            const auto three = fused.find(s);
            if (three == fused.end() || three->second.until >= last) continue;
            found.back().make = [three](Turn& turn) { three->second.make(turn); };
            s += 2 + bool(three->second.clip) + bool(three->second.adamw);
        }
        return found;
    }
};

constexpr int64_t NEVER = INT64_MAX;

// Return the first call from i on that overwrites a tensor; NEVER if it may be read before.
static int64_t overwritten(const Tape& tape, int64_t i, const void* tensor) {
    for (;; ++i)
        if (const Gradient* g = tape.of(teleport_gradient, i)) {
            if (g->rows.x == tensor) return NEVER;
            if (g->rows.grad == tensor) return i;
        } else if (const Clip* clip = tape.of(teleport_clip, i)) {
            if (clip->grad == tensor) return NEVER;
        } else if (const AdamW* adamw = tape.of(teleport_adamw, i)) {
            if (adamw->grad == tensor) return NEVER;
            if (adamw->out == tensor) return i;
        } else {
            const Mix* m = tape.of(mixer->mix, i);
            if (!m || m->x == tensor || m->grad == tensor || m->momentum == tensor) return NEVER;
            if (m->out == tensor) return i;
        }
}

// Return the mix of call i fused with the next gradient and step, if they allow it.
static std::optional<Fused> fuse(const Tape& tape, int64_t i, int from) {
    const Clip* const clip = tape.of(teleport_clip, i + 2);
    const AdamW* const adamw = tape.of(teleport_adamw, i + 2 + bool(clip));
    const int64_t end = i + 3 + bool(clip) + bool(adamw);
    const Mix *const sum = tape.of(mixer->mix, i), *const step = tape.of(mixer->mix, end - 1);
    const Gradient* const g = tape.of(teleport_gradient, i + 1);
    if (!g || !step || alone(step) || (clip && clip->grad != g->rows.grad)) return {};
    if (g->rows.x != sum->out || step->x != sum->out) return {};
    if (step->grad != (adamw ? adamw->out : g->rows.grad) || (adamw && adamw->grad != g->rows.grad)) return {};
    int64_t until = std::max(overwritten(tape, end, step->x), overwritten(tape, end, step->grad));
    if (adamw) until = std::max(until, overwritten(tape, end - 1, adamw->grad));
    if (until == NEVER) return {};
    return Fused{sum, step, g, clip, adamw, tape.calls[i].phase, tape.calls[i + 1].phase, from, until};
}

// Return whether sums over whole rows, which read y from memory, are no slower than sums over tiles,
// which have it in the cache. Measured: if a thread's sums read what its core's cache holds, or if
// rows and neighbours are few. Tiles are better for many equal rows, which they sum once, and for
// blocks smaller than a thread's rows. Fused stages save passes over memory, and so win more often.
static bool suits_stages(const Mix* m, int64_t threads, bool fused) {
    constexpr int64_t NEAR = 2 * 1024 * 1024, FEW_ROWS = 16, FEW_NEIGHBOURS = 8;
    constexpr int64_t FUSED_BYTES = 16 * 1024 * 1024, FUSED_NEIGHBOURS = 12;
    if (!suits_rows(m) || m->past) return false;
    if (alone(m)) return threads > 1 || fused;
    const int64_t entries = m->indptr[m->k], read = entries * (mixer->space(m) / m->k);
    if (fused && entries <= FUSED_NEIGHBOURS * m->k && mixer->space(m) <= FUSED_BYTES) return true;
    if (threads == 1) return false;
    if (m->k <= FEW_ROWS * threads && entries <= FEW_NEIGHBOURS * m->k) return true;
    int64_t largest = 0;
    for (int64_t b = 0; b < m->n_blocks; ++b)
        largest = std::max(largest, m->blocks[b + 1] - m->blocks[b]);
    return largest > m->k / threads && read <= NEAR * threads;
}

// Add the stages of all calls. Returns false if a call is unknown, has other rows or suits no stages.
static bool add_stages(Tape* tape, int64_t threads) {
    const Mix* before = nullptr;
    int which = 0;
    for (size_t i = 0; i < tape->calls.size(); ++i) {
        const auto add = [&](auto make, const Needs* needs = nullptr) {
            tape->stages.push_back({make, tape->calls[i].phase, needs});
        };
        tape->begins.push_back(int64_t(tape->stages.size()));
        const Mix* const mix = tape->of(mixer->mix, i);
        if (mix && mix->k == tape->rows) {
            const auto three = alone(mix) ? std::nullopt : fuse(*tape, i, which);
            if (three) tape->fused.emplace(tape->stages.size() + 1, *three);
            if (!suits_stages(mix, threads, !tape->fused.empty())) return false;
        }
        if (const auto make = tape->by_row(i)) {
            add(make);
        } else if (mix && mix->k == tape->rows) {
            if (!before) before = mix;
            const auto [known, fresh] = tape->needs.try_emplace(
                {mix->indptr, mix->indices, before->indptr, before->indices});
            if (fresh) known->second = tape->groups->needs(*mix, *before);
            add([=](Turn& t) { mixer->step(mix, t.shared[which], t.rows, t.n); });
            add([=](Turn& t) { mixer->sum(mix, t.shared[which], t.rows, t.n); }, &known->second);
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

// Return groups of the rows that share a batch, which a thread loads once; null for small tensors.
static Groups* by_batch(const Tape& tape, int64_t threads) {
    for (size_t i = 0; i < tape.calls.size(); ++i)
        if (const Gradient* g = tape.of(teleport_gradient, i); g && g->rows.n == tape.rows) {
            const Rows& r = g->rows;
            if (!is_large(r.n, r.x_stride, threads)) return nullptr;
            int64_t sharing = 1;
            while (sharing < r.n && r.member[r.order[sharing]] == r.member[r.order[0]]) ++sharing;
            return new Groups(r.order, r.n, threads, r.n / threads / sharing);
        }
    return nullptr;
}

extern "C" {

// order: (rows) as in Rows.
Tape* teleport_tape(const Call* calls, int64_t n, const int64_t* order, int64_t rows,
                    int64_t threads) {
    Tape* const tape = new Tape;
    tape->calls.assign(calls, calls + n);
    tape->rows = rows;
    tape->groups.reset(new Groups(order, rows, threads));
    tape->batches.reset(by_batch(*tape, threads));
    if (!add_stages(tape, threads)) tape->groups.reset();
    return tape;
}

void teleport_moves(Tape* tape) { tape->moves = true; }

// Find again which groups the calls first .. last - 1 wait for, as their matrices have changed.
static void need_anew(Tape* tape, int64_t first, int64_t last) {
    const Mix* before = nullptr;
    for (int64_t i = 0; i < last; ++i) {
        const Mix* const mix = tape->of(mixer->mix, i);
        if (!mix || alone(mix)) continue;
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
// from the start. Returns a Status.
int teleport_replay(Tape* tape, const Copy* copies, int64_t n_copies, int64_t first, int64_t last,
                    double* seconds, double* ends) try {
    for (int64_t i = 0; i < n_copies; ++i) teleport_copy(copies + i);
    if (tape->groups && !ends) {
        if (tape->moves) need_anew(tape, first, last);
        char* const shared = scratch<Tape>(2 * tape->shared);
        const std::vector<Stage> stages = tape->stages_of(first, last);
        tape->groups->make(mixer->run, stages.data(), int64_t(stages.size()), shared, tape->shared,
                           seconds);
        return DONE;
    }
    const auto start = Clock::now();
    auto began = start;
    for (int64_t i = first, n; i < last; i += n) {
        const int64_t most = ends ? i : last;  // the end of the calls that may be made together
        if (const auto stages = tape->with_gradient(i, most); (n = stages.size()) > 1) {
            tape->batches->make(mixer->run, stages.data(), n, nullptr, 0, seconds);
            began = Clock::now();
            continue;
        }
        const Call& call = tape->calls[i];
        const Tiled tiled = tape->tiled(i, most);
        n = std::max<int64_t>(1, tiled.size());
        if (n > 1)
            tiled.make();
        else if (const Mix* const mix = tape->of(mixer->mix, i); !mix)
            call.run(call.arguments);
        else if (const int status = mixer->mix(mix))
            return status;
        const auto now = Clock::now();
        seconds[call.phase] += between(began, now);
        if (ends) ends[i - first] = between(start, now);
        began = now;
    }
    return DONE;
} catch (const std::bad_alloc&) {
    return NO_MEMORY;
}
}
