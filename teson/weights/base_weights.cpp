#include "teson/weights/base_weights.h"

#include <algorithm>
#include <cmath>
#include <map>
#include <utility>
#include <vector>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "teson/base/file.h"
#include "teson/base/hash.h"
#include "teson/base/json.h"
#include "teson/console/terminal_text.h"

namespace teson::weights {
namespace {

constexpr std::uint64_t chunk_elements = 1U << 18;
constexpr std::uint64_t checked_elements_max = 4'000'000'000;

// Calls visit(first, numbers) for each chunk of a tensor, in order.
template <typename Visit>
Result<void> for_chunks(const ModelSource& source, std::size_t index, const std::stop_token& stop,
                        Visit visit) {
  const SourceParameter& tensor = source.parameters()[index];
  std::vector<float> numbers;
  for (std::uint64_t done = 0; tensor.is_float && done < tensor.elements; done += chunk_elements) {
    if (stop.stop_requested()) return fail(ErrorKind::aborted, "asked to stop");
    numbers.resize(std::min(tensor.elements - done, chunk_elements));
    TESON_TRY_VOID(source.read(index, done, numbers));
    visit(done, std::span<const float>(numbers));
  }
  return {};
}

class LargerVocabulary final : public ModelSource {
 public:
  LargerVocabulary(std::unique_ptr<ModelSource> source, std::int64_t tokens)
      : source_(std::move(source)), parameters_(source_->parameters()) {
    for (SourceParameter& tensor : parameters_) {
      const bool has_token_rows =
          tensor.name == "model.embed_tokens.weight" || tensor.name == "lm_head.weight";
      if (!has_token_rows || tensor.shape.size() != 2 || tensor.elements == 0) continue;
      tensor.shape[0] = std::max(tensor.shape[0], tokens);
      tensor.elements = static_cast<std::uint64_t>(tensor.shape[0] * tensor.shape[1]);
    }
  }

  const std::filesystem::path& folder() const override { return source_->folder(); }
  const job::Config* writer() const override { return source_->writer(); }
  const std::optional<job::ModelShape>& shape() const override { return source_->shape(); }
  const std::vector<SourceParameter>& parameters() const override { return parameters_; }
  Result<std::string> tokenizer() const override { return source_->tokenizer(); }
  Result<data::TokenizerConfig> tokenizer_config() const override {
    return source_->tokenizer_config();
  }

  Result<void> read(std::size_t index, std::uint64_t first, std::span<float> into) const override {
    const std::uint64_t stored = source_->parameters()[index].elements;
    const std::size_t old = std::min<std::uint64_t>(into.size(), stored - std::min(first, stored));
    if (old > 0) TESON_TRY_VOID(source_->read(index, first, into.first(old)));
    if (old == into.size()) return {};
    if (!sums_.contains(index)) TESON_TRY_VOID(sum_rows(index));
    const std::vector<double>& sum = sums_.at(index);
    const auto rows = static_cast<double>(source_->parameters()[index].shape[0]);
    for (std::size_t i = old; i < into.size(); ++i)
      into[i] = static_cast<float>(sum[(first + i) % sum.size()] / rows);
    return {};
  }

 private:
  Result<void> sum_rows(std::size_t index) const {
    std::vector<double> sum(static_cast<std::size_t>(parameters_[index].shape[1]));
    TESON_TRY_VOID(for_chunks(*source_, index, {}, [&](std::uint64_t first, auto numbers) {
      for (const float number : numbers)
        sum[first++ % sum.size()] += number;
    }));
    sums_.emplace(index, std::move(sum));
    return {};
  }

  std::unique_ptr<ModelSource> source_;
  std::vector<SourceParameter> parameters_;
  mutable std::map<std::size_t, std::vector<double>> sums_;  // of a tensor's rows, by its index
};

}  // namespace

Result<std::string> digest_of_values(const ModelSource& source, const std::stop_token& stop) {
  std::uint64_t digest = 0;
  for (std::size_t i = 0; i < source.parameters().size(); ++i) {
    TESON_TRY_VOID(for_chunks(source, i, stop, [&](std::uint64_t, auto numbers) {
      digest = hash64(std::as_bytes(numbers), digest);
    }));
  }
  return fmt::format("{:016x}", digest);
}

Result<void> check_finite(const ModelSource& source, const std::stop_token& stop) {
  std::uint64_t elements = 0;
  for (const SourceParameter& tensor : source.parameters())
    elements += tensor.elements;
  if (elements > checked_elements_max) return {};
  for (std::size_t i = 0; i < source.parameters().size(); ++i) {
    const SourceParameter& tensor = source.parameters()[i];
    // Some models store infinite bounds and masks.
    const bool may_be_infinite = tensor.shape.size() != 2;
    bool is_bad = false;
    TESON_TRY_VOID(for_chunks(source, i, stop, [&](std::uint64_t, auto numbers) {
      is_bad |= std::ranges::any_of(
          numbers, [&](float x) { return may_be_infinite ? std::isnan(x) : !std::isfinite(x); });
    }));
    if (!is_bad) continue;
    return fail(ErrorKind::invalid,
                "'{}' has NaN or infinite values in {}; download it again, or start "
                "from a model that was saved before they arose",
                source.folder().string(), console::printable(tensor.name));
  }
  return {};
}

std::optional<std::int64_t> embedding_rows(const ModelSource& source) {
  if (source.shape()) return source.shape()->vocabulary;
  const auto config = read_file(source.folder() / "config.json").and_then(parse_json);
  for (const char* place : {"/text_config/vocab_size", "/vocab_size"}) {
    const nlohmann::json::json_pointer key(place);
    if (config && config->contains(key) && config->at(key).is_number_unsigned())
      return config->at(key).get<std::int64_t>();
  }
  return std::nullopt;
}

std::unique_ptr<ModelSource> with_vocabulary(std::unique_ptr<ModelSource> source,
                                             std::int64_t tokens) {
  return std::make_unique<LargerVocabulary>(std::move(source), tokens);
}

}  // namespace teson::weights
