#include "teson/weights/model_source.h"

#include <algorithm>
#include <utility>

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <nlohmann/json.hpp>

#include "teson/base/file.h"
#include "teson/base/file_exists.h"
#include "teson/base/json.h"
#include "teson/base/url.h"
#include "teson/checkpoint/bucket.h"
#include "teson/checkpoint/checkpoint.h"
#include "teson/data/bpe.h"
#include "teson/data/json_depth.h"
#include "teson/job/config.h"
#include "teson/job/model_kind.h"
#include "teson/weights/hugging_face.h"
#include "teson/weights/open_checkpoint.h"
#include "teson/weights/provide_base.h"
#include "teson/weights/tensor_files.h"

namespace teson::weights {
namespace fs = std::filesystem;
namespace {

constexpr std::size_t config_bytes_max = 1U << 20;
constexpr std::size_t layers_max = 4096;
constexpr std::size_t tokenizer_bytes_max = 512U << 20;

// Older files of GPT-2 and its relatives hold the causal mask.
bool is_attention_mask(const std::string& name, const StoredTensor& tensor) {
  return name.ends_with(".masked_bias") || (name.ends_with(".bias") && tensor.shape.size() == 4);
}

// Building a model with far too many layers would take hours, before any weight is missed.
Result<void> check_layers(const nlohmann::json& config, std::size_t limit, const char* why) {
  for (const auto& [key, value] : config.items()) {
    if (key.ends_with("_config") && value.is_object())
      TESON_TRY_VOID(check_layers(value, limit, why));
    const bool is_depth = key == "num_hidden_layers" || key == "num_layers" || key == "n_layer" ||
                          key == "n_layers" || key == "decoder_layers" || key == "depth";
    if (!is_depth || !value.is_number() || value <= limit) continue;
    return fail(
        ErrorKind::invalid,
        fmt::format("{} is {}, but {} {}; restore the config.json that belongs to the weights", key,
                    value.dump(), why, limit));
  }
  return {};
}

class HuggingFaceModel final : public ModelSource {
 public:
  static Result<std::unique_ptr<ModelSource>> open(const fs::path& folder, bool with_weights) {
    const fs::path config = folder / "config.json";
    TESON_TRY(const std::string text,
              file_exists(config) ? read_file(config, config_bytes_max) : "{}");
    const auto json = parse_json(text);
    if (!json || !json->is_object() || data::is_too_deep(text)) {
      return fail(ErrorKind::invalid,
                  fmt::format("'{}': expected a JSON object; fix the file or download it again",
                              config.string()));
    }
    // transformers would apply it.
    if (file_exists(folder / "adapter_config.json")) {
      return fail(ErrorKind::invalid,
                  fmt::format("'{}' holds an adapter too; merge it, or move its files away",
                              folder.string()));
    }
    std::unique_ptr<HuggingFaceModel> model(new HuggingFaceModel(folder));
    if (const auto shape = parse_config_json(text)) model->shape_ = *shape;
    const auto tied = json->find("tie_word_embeddings");
    if (with_weights) TESON_TRY_VOID(model->open_weights(tied == json->end() || *tied == true));
    const auto checked = with_weights ? check_layers(*json, model->files_.tensors().size(),
                                                     "the number of stored tensors is only")
                                      : check_layers(*json, layers_max, "the limit is");
    if (!checked) return fail(checked.error().in(fmt::format("'{}'", config.string())));
    return model;
  }

  const fs::path& folder() const override { return folder_; }
  const job::Config* writer() const override { return nullptr; }
  const std::optional<job::ModelShape>& shape() const override { return shape_; }
  const std::vector<SourceParameter>& parameters() const override { return parameters_; }
  Result<void> read(std::size_t index, std::uint64_t first, std::span<float> into) const override {
    return files_.read(parameters_[index].name, first, into);
  }
  Result<std::string> tokenizer() const override {
    const fs::path path = folder_ / "tokenizer.json";
    return file_exists(path) ? read_file(path, tokenizer_bytes_max) : std::string();
  }
  Result<data::TokenizerConfig> tokenizer_config() const override {
    return data::TokenizerConfig::load(folder_);
  }

 private:
  explicit HuggingFaceModel(fs::path folder) : folder_(std::move(folder)) {}

  Result<void> open_weights(bool may_be_tied) {
    TESON_TRY(files_, TensorFiles::open(folder_));
    if (shape_) TESON_TRY_VOID(untie_distinct_head(files_, *shape_));
    for (const auto& [name, tensor] : files_.tensors()) {
      // Some files hold what follows from the configuration, or the embedding twice.
      const bool is_head = name == "lm_head.weight";
      if (name.ends_with("rotary_emb.inv_freq") || (is_head && shape_ && shape_->tied_head))
        continue;
      const bool is_derived = (is_head && may_be_tied) || is_attention_mask(name, tensor);
      parameters_.push_back(
          {name, tensor.shape, tensor.elements(), !shape_ && is_derived, tensor.type.has_value()});
    }
    return {};
  }

  fs::path folder_;
  std::optional<job::ModelShape> shape_;
  TensorFiles files_;
  std::vector<SourceParameter> parameters_;
};

class CheckpointModel final : public ModelSource {
 public:
  static Result<std::unique_ptr<ModelSource>> open(const fs::path& path, const fs::path& prepared,
                                                   checkpoint::Verify what) {
    TESON_TRY(auto checkpoint, open_checkpoint(path, what));
    TESON_TRY(auto config,
              job::parse_config(checkpoint.meta().config_text, "the checkpoint's configuration"));
    if (job::is_script(config)) TESON_TRY_VOID(job::require(config, job::Feature::generation));
    std::optional<job::ModelShape> shape;
    if (job::is_built_in(config)) {
      TESON_TRY(shape, job::model_shape(config));
      // The tokenizer may have turned out smaller than it was asked for.
      for (const auto& parameter : checkpoint.meta().parameters) {
        if (parameter.name == "model.embed_tokens.weight" && !parameter.shape.empty())
          shape->vocabulary = parameter.shape.front();
      }
    }
    if (is_url(checkpoint.path()) && what != checkpoint::Verify::sizes) {
      // Export and generation need the run's record of its base model, on any machine.
      TESON_TRY(const auto run,
                checkpoint::ask_bucket("fetch_run", checkpoint.path().parent_path(), {}));
      config.run.dir = run.get<std::string>();
    }
    std::vector<fs::path> folders{checkpoint.path() / "../../data", path / "data",
                                  job::prepared_dir(config)};
    if (!prepared.empty()) folders = {prepared};
    std::unique_ptr<CheckpointModel> model(new CheckpointModel(std::move(checkpoint), shape));
    model->prepared_ = std::move(folders);
    model->writer_ = config;
    return model;
  }

  const fs::path& folder() const override { return checkpoint_.path(); }
  const job::Config* writer() const override { return &writer_; }
  const std::optional<job::ModelShape>& shape() const override { return shape_; }
  const std::vector<SourceParameter>& parameters() const override { return parameters_; }
  Result<void> read(std::size_t index, std::uint64_t first, std::span<float> into) const override {
    const auto& parameter = checkpoint_.meta().parameters[index];
    return checkpoint_.read("weights", (parameter.offset + first) * sizeof(float),
                            std::as_writable_bytes(into));
  }
  Result<std::string> tokenizer() const override {
    const std::string& fingerprint = checkpoint_.meta().tokenizer_hash;
    if (fingerprint.empty() || checkpoint_.section_bytes("tokenizer")) return text_of("tokenizer");
    for (const fs::path& folder : prepared_) {
      const auto found = data::Tokenizer::load(folder);
      if (found && found->fingerprint() == fingerprint) return found->json();
    }
    return fail(
        ErrorKind::invalid,
        fmt::format("'{}' does not hold its tokenizer, nor is it in '{}'; restore the run's "
                    "prepared data, or name that folder with --data",
                    checkpoint_.path().string(), prepared_.front().lexically_normal().string()));
  }
  Result<data::TokenizerConfig> tokenizer_config() const override {
    TESON_TRY(const std::string json, text_of(data::tokenizer_config_section));
    return data::TokenizerConfig::parse(json, checkpoint_.path().string());
  }

 private:
  Result<std::string> text_of(const char* section) const {
    std::string text(checkpoint_.section_bytes(section).value_or(0), '\0');
    if (!text.empty())
      TESON_TRY_VOID(checkpoint_.read(section, 0, std::as_writable_bytes(std::span(text))));
    return text;
  }
  CheckpointModel(checkpoint::Reader checkpoint, std::optional<job::ModelShape> shape)
      : checkpoint_(std::move(checkpoint)), shape_(std::move(shape)) {
    for (const auto& parameter : checkpoint_.meta().parameters)
      parameters_.push_back({parameter.name, parameter.shape, parameter.elements});
  }
  checkpoint::Reader checkpoint_;
  job::Config writer_;
  std::vector<fs::path> prepared_;  // where the first release may have left the tokenizer
  std::optional<job::ModelShape> shape_;
  std::vector<SourceParameter> parameters_;
};

}  // namespace

Result<std::unique_ptr<ModelSource>> ModelSource::open(const fs::path& path,
                                                       const fs::path& prepared) {
  if (file_exists(path / "config.json")) return HuggingFaceModel::open(path, true);
  if (!file_exists(path / "adapter_config.json"))
    return CheckpointModel::open(path, prepared, checkpoint::Verify::weights);
  return fail(ErrorKind::invalid,
              fmt::format("'{}' is an adapter, not a whole model; merge it into its base model "
                          "first, with `teson export --merge` or peft's merge_and_unload",
                          path.string()));
}

Result<std::unique_ptr<ModelSource>> ModelSource::open_base(const fs::path& path) {
  const auto has = [&](const char* name) { return file_exists(path / name); };
  if (has("config.json") || has("adapter_config.json")) return open(path);
  if (has(tensors_file) || has(index_file)) return HuggingFaceModel::open(path, true);
  return CheckpointModel::open(path, {}, checkpoint::Verify::sizes)
      .map_error(with_base_model_forms);
}

Result<std::unique_ptr<ModelSource>> ModelSource::open_without_weights(const fs::path& path) {
  return file_exists(path / "config.json") ? HuggingFaceModel::open(path, false) : open_base(path);
}

ParametersByName::ParametersByName(const ModelSource& source) : source_(source) {
  for (std::size_t i = 0; i < source.parameters().size(); ++i)
    left_.emplace(source.parameters()[i].name, i);
  all_ = left_;
  std::erase_if(left_, [&](const auto& one) { return source.parameters()[one.second].is_derived; });
}

Result<void> ParametersByName::read(const std::string& name, std::span<const std::int64_t> shape,
                                    std::span<float> into, std::uint64_t first) {
  const auto found = all_.find(name);
  if (found == all_.end())
    return fail(ErrorKind::invalid,
                fmt::format("it is another model: parameter {} is missing there", name));
  const std::size_t index = found->second;
  const auto& theirs = source_.parameters()[index].shape;
  if (!std::equal(theirs.begin(), theirs.end(), shape.begin(), shape.end())) {
    return fail(ErrorKind::invalid,
                fmt::format("it is another model: parameter {} is of shape {} there and {} here",
                            name, theirs, shape));
  }
  left_.erase(name);
  return into.empty() ? Result<void>() : source_.read(index, first, into);
}

Result<void> ParametersByName::finish() const {
  if (left_.empty()) return {};
  return fail(ErrorKind::invalid, fmt::format("it is another model: parameter {} is there alone",
                                              left_.begin()->first));
}

}  // namespace teson::weights
