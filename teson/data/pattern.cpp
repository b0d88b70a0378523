#include "teson/data/pattern.h"

#include <algorithm>
#include <array>
#include <cstdint>
#include <new>

#define PCRE2_CODE_UNIT_WIDTH 8
#include <fmt/format.h>
#include <pcre2.h>

#include "teson/base/utf8.h"
#include "teson/data/newer_characters.h"

namespace teson::data {
namespace {

constexpr std::size_t jit_stack_bytes_min = 32 << 10;
constexpr std::size_t jit_stack_bytes_max = 16 << 20;
constexpr std::uint32_t steps_max = 50'000'000;
constexpr std::uint32_t interpreter_kib_max = 256 << 10;

/// Older characters of the same kind, of 3 and of 4 bytes.
constexpr std::array<std::array<std::string_view, 2>, 7> older = {{{"Ḁ", "𐐀"},
                                                                   {"ḁ", "𐐨"},
                                                                   {"ー", "𖿠"},
                                                                   {"あ", "𠀀"},
                                                                   {"\u20D0", "\U000101FD"},
                                                                   {"Ⅰ", "𝟎"},
                                                                   {"\u200B", "😀"}}};

/// The text with older characters in place of newer ones, each as long as before. Empty if there
/// are none.
std::string with_older_characters(std::string_view text) {
  std::string changed;
  for (std::size_t at = 0; at < text.size();) {
    // The first of them, U+0897, begins with this byte.
    if (static_cast<unsigned char>(text[at]) < 0xE0) {
      ++at;
      continue;
    }
    const Utf8Character character = first_character(text.substr(at));
    const auto* range = std::upper_bound(
        newer_characters.begin(), newer_characters.end(), character.code,
        [](char32_t code, const CharacterRange& each) { return code <= each.last; });
    if (range != newer_characters.end() && character.code >= range->first) {
      if (changed.empty()) changed = text;
      const std::string_view stand_in =
          older[static_cast<std::size_t>(range->kind)][character.bytes - 3];
      std::copy(stand_in.begin(), stand_in.end(),
                changed.begin() + static_cast<std::ptrdiff_t>(at));
    }
    at += character.bytes;
  }
  return changed;
}

}  // namespace

struct Pattern::State {
  pcre2_code* code = nullptr;
  pcre2_match_data* match = nullptr;
  pcre2_match_context* context = nullptr;
  pcre2_jit_stack* stack = nullptr;
  bool jit = false;
  std::string_view text;
  std::string changed;  ///< stands for the text, if not empty

  State() = default;
  State(const State&) = delete;
  State& operator=(const State&) = delete;
  ~State() {
    pcre2_jit_stack_free(stack);
    pcre2_match_context_free(context);
    pcre2_match_data_free(match);
    pcre2_code_free(code);
  }
};

Pattern::Pattern(std::unique_ptr<State> state) : state_(std::move(state)) {}
Pattern::Pattern(Pattern&&) noexcept = default;
Pattern& Pattern::operator=(Pattern&&) noexcept = default;
Pattern::~Pattern() = default;

Result<Pattern> Pattern::compile(const std::string& pattern) {
  auto state = std::make_unique<State>();
  int error = 0;
  PCRE2_SIZE at = 0;
  state->code = pcre2_compile(reinterpret_cast<PCRE2_SPTR>(pattern.data()), pattern.size(),
                              PCRE2_UTF | PCRE2_UCP, &error, &at, nullptr);
  if (state->code == nullptr) {
    if (error == PCRE2_ERROR_HEAP_FAILED) throw std::bad_alloc();
    std::array<char, 256> reason{};
    pcre2_get_error_message(error, reinterpret_cast<PCRE2_UCHAR*>(reason.data()), reason.size());
    return fail(ErrorKind::invalid, fmt::format("the pattern '{}' cannot be read: {} at byte {}",
                                                shorten(pattern), reason.data(), at));
  }
  std::uint32_t matches_nothing = 0;
  pcre2_pattern_info(state->code, PCRE2_INFO_MATCHEMPTY, &matches_nothing);
  if (matches_nothing != 0) {
    return fail(ErrorKind::invalid,
                fmt::format("the pattern '{}' may match nothing at all", shorten(pattern)));
  }
  state->jit = pcre2_jit_compile(state->code, PCRE2_JIT_COMPLETE) == 0;
  state->match = pcre2_match_data_create_from_pattern(state->code, nullptr);
  state->context = pcre2_match_context_create(nullptr);
  if (state->match == nullptr || state->context == nullptr) throw std::bad_alloc();
  pcre2_set_match_limit(state->context, steps_max);
  pcre2_set_heap_limit(state->context, interpreter_kib_max);
  if (state->jit) {
    state->stack = pcre2_jit_stack_create(jit_stack_bytes_min, jit_stack_bytes_max, nullptr);
    if (state->stack == nullptr) throw std::bad_alloc();
    pcre2_jit_stack_assign(state->context, nullptr, state->stack);
  }
  return Pattern(std::move(state));
}

void Pattern::search(std::string_view text) {
  state_->changed = with_older_characters(text);
  state_->text = state_->changed.empty() ? text : std::string_view(state_->changed);
}

Result<std::optional<Pattern::Match>> Pattern::next(std::size_t at) {
  const State& state = *state_;
  const auto subject = reinterpret_cast<PCRE2_SPTR>(state.text.data());
  const std::size_t size = state.text.size();
  int matched = PCRE2_ERROR_JIT_STACKLIMIT;
  if (state.jit)
    matched = pcre2_jit_match(state.code, subject, size, at, 0, state.match, state.context);
  // The interpreter keeps its state on the heap, where there is more room.
  if (matched == PCRE2_ERROR_JIT_STACKLIMIT) {
    matched = pcre2_match(state.code, subject, size, at, PCRE2_NO_UTF_CHECK | PCRE2_NO_JIT,
                          state.match, state.context);
  }
  if (matched == PCRE2_ERROR_NOMATCH) return std::nullopt;
  const PCRE2_SIZE* span = pcre2_get_ovector_pointer(state.match);
  // What "\\K" in a pattern makes of a match may be anything.
  if (matched < 0 || span[0] < at || span[1] <= span[0]) {
    return fail(
        ErrorKind::failed,
        fmt::format("the tokenizer's pattern fails, or takes too long, on the text from '{}'",
                    shorten(state.text.substr(at), 40)));
  }
  return Match{span[0], span[1]};
}

}  // namespace teson::data
