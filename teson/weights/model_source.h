#pragma once

#include <cstdint>
#include <filesystem>
#include <map>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "teson/base/error.h"
#include "teson/data/tokenizer_config.h"
#include "teson/job/config.h"
#include "teson/job/model_shape.h"

namespace teson::weights {

/// A parameter of a model on disk.
struct SourceParameter {
  std::string name;
  std::vector<std::int64_t> shape;
  std::uint64_t elements = 0;
  bool is_derived = false;  ///< it follows from the rest, so a model need not have it
  bool is_float = true;     ///< otherwise it cannot be read
};

/// A trained model on disk, whoever wrote it: the newest checkpoint of a run, a checkpoint, or a
/// folder of Hugging Face's with safetensors. Its numbers are read part by part. Threads: one at a
/// time.
class ModelSource {
 public:
  /// `invalid` if there is no model, or one that we cannot read. `prepared`: where to look
  /// for the tokenizer of a checkpoint that does not hold its own.
  static Result<std::unique_ptr<ModelSource>> open(const std::filesystem::path& path,
                                                   const std::filesystem::path& prepared = {});
  /// The same for train.init_from. It may be safetensors alone, and nothing is verified before it
  /// is read.
  static Result<std::unique_ptr<ModelSource>> open_base(const std::filesystem::path& path);
  /// As open_base, but a Hugging Face folder need not hold its weights, and shows no parameters.
  static Result<std::unique_ptr<ModelSource>> open_without_weights(
      const std::filesystem::path& path);
  virtual ~ModelSource() = default;

  /// That of the checkpoint or of the Hugging Face model.
  virtual const std::filesystem::path& folder() const = 0;
  /// The configuration of the run that wrote it; null for a Hugging Face folder.
  virtual const job::Config* writer() const = 0;
  /// None: the built-in model cannot run it.
  virtual const std::optional<job::ModelShape>& shape() const = 0;
  /// In the order of the model where it is known, else by name.
  virtual const std::vector<SourceParameter>& parameters() const = 0;
  /// The numbers of parameters()[index] from number `first` on.
  virtual Result<void> read(std::size_t index, std::uint64_t first,
                            std::span<float> into) const = 0;
  /// The tokenizer's JSON text, in whichever format it lies there; empty: there is none.
  virtual Result<std::string> tokenizer() const = 0;
  virtual Result<data::TokenizerConfig> tokenizer_config() const = 0;
};

/// The parameters of a source for a model that asks for them by name. The source outlives it.
class ParametersByName {
 public:
  explicit ParametersByName(const ModelSource& source);
  /// The numbers of one from `first` on. `invalid` if there is none of this name and shape.
  Result<void> read(const std::string& name, std::span<const std::int64_t> shape,
                    std::span<float> into, std::uint64_t first = 0);
  /// `invalid`, naming one, if some were not asked for: the source is another model.
  Result<void> finish() const;

 private:
  const ModelSource& source_;
  std::map<std::string, std::size_t> all_, left_;
};

}  // namespace teson::weights
