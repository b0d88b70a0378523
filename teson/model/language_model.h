#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include <ATen/core/Tensor.h>

#include "teson/base/error.h"
#include "teson/job/model_shape.h"
#include "teson/job/parameter_table.h"

namespace torch::nn {
class Module;
}

namespace teson::model {

class Llama;
struct KeyValueCache;

/// One parameter of a model. The tensor is the module's own leaf: changing its values or its .grad
/// changes the model.
struct NamedParameter {
  std::string name;  ///< as in Hugging Face's checkpoints: "model.layers.0.self_attn.q_proj.weight"
  at::Tensor tensor;
  bool decay = false;  ///< weight decay applies: matrices yes, norms no
  job::ParameterKind kind = job::ParameterKind::trained;
};

struct ModelOptions {
  c10::Device device = c10::kCPU;  ///< kMeta: shapes only, no storage, any size at once
  /// Of the parameters and of the matrix products: kFloat, kBFloat16 or kDouble.
  at::ScalarType dtype = at::kFloat;
  std::uint64_t seed = 0;  ///< of the initial weights
  /// Without: whoever makes the model gives its weights their values, perhaps with draw(). Until
  /// then they take no memory on the CPU, only address space, whatever the model's size.
  bool has_values = true;
  /// The modules stay on `device` but compute as on a GPU: queries, keys and values stay in
  /// `dtype`, and attention is flash_attention(). Any device but the CPU and Meta implies it.
  bool for_gpu = false;
};

/// A Llama as the trainer sees it: parameters by name, and the loss of a batch. Norms, rotary
/// embedding and cross-entropy are computed in fp32 whatever the dtype (in double for kDouble).
/// Threads: one at a time. Calls into libtorch may throw c10::Error (out of memory, a token outside
/// the vocabulary).
class LanguageModel {
 public:
  /// Builds the modules. `invalid`: the shape or dtype is wrong. `failed`: no memory.
  static Result<std::unique_ptr<LanguageModel>> create(const job::ModelShape& shape,
                                                       const ModelOptions& options = {});
  ~LanguageModel();

  const job::ModelShape& shape() const { return shape_; }
  /// In order of registration: embedding, blocks from first to last, final norm, head unless tied.
  const std::vector<NamedParameter>& parameters() const { return parameters_; }
  /// What a parameter, by its place in that list, begins with: elements from `first` on, a multiple
  /// of 64 Ki. Each is a function of (seed, parameter's name, index) only: equal in every process,
  /// whatever is drawn before, the threads or the dtype (rounded to it).
  void draw(std::size_t parameter, std::int64_t first, std::span<float> values) const;

  /// input: tokens, int64 [B, T+1], 1 ≤ T ≤ context_length. Returns a scalar, fp32: the SUM over
  /// the B·T targets of the cross-entropy in nats of tokens[:, 1:] given what stands before. A
  /// token t that stands as ~t is read, but is no target. Divide by the count of targets in the
  /// optimizer step.
  ///
  /// For packed documents the input is [2, B, T+1]: the tokens, then their positions as in
  /// data::Batch. Attention and the rotary embedding then restart with each document.
  at::Tensor loss_sum(const at::Tensor& input);
  /// tokens: int64 [B, T]. Returns fp32 [B, T, vocabulary].
  at::Tensor logits(const at::Tensor& tokens);

  /// For texts of up to so many positions, at most context_length. Its memory is taken as they are
  /// read.
  KeyValueCache make_cache(std::int64_t positions) const;
  /// Reads tokens, int64 [1, T], that follow those in the cache: T ≥ 1 if there are none, else 1.
  /// Returns what comes next, fp32 [1, vocabulary]. Without gradients.
  at::Tensor read_on(const at::Tensor& tokens, KeyValueCache& cache) const;

  /// The modules themselves, for capture and for hooks. Lives as long as this.
  torch::nn::Module& module();

 private:
  LanguageModel(const job::ModelShape& shape, std::uint64_t seed, std::unique_ptr<Llama> llama);

  job::ModelShape shape_;
  std::uint64_t seed_;
  std::unique_ptr<Llama> llama_;
  std::vector<NamedParameter> parameters_;
};

}  // namespace teson::model
