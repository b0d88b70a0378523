#include "teson/model/llama.h"

#include <algorithm>
#include <cmath>
#include <optional>
#include <string>

#include <ATen/ATen.h>
#include <sys/mman.h>
#include <torch/nn/module.h>

#include "teson/model/document_attention.h"
#include "teson/model/flash_attention.h"
#include "teson/model/key_value_cache.h"
#include "teson/model/language_model.h"
#include "teson/model/rotary.h"

namespace teson::model {
namespace {

// y = x Wᵀ + b, weight [out, in]; most have no bias.
struct Linear : torch::nn::Module {
  Linear(std::int64_t in, std::int64_t out, const ModelOptions& options, bool has_bias = false);
  at::Tensor forward(const at::Tensor& x) const;
  at::Tensor weight, bias;
};

// x / sqrt(mean(x²) + epsilon) · weight over the last axis (Zhang and Sennrich, 2019); the mean is
// taken in fp32.
struct RmsNorm : torch::nn::Module {
  RmsNorm(std::int64_t width, double norm_epsilon, const ModelOptions& options);
  at::Tensor forward(const at::Tensor& x) const;
  at::Tensor weight;
  double epsilon;
};

struct Embedding : torch::nn::Module {
  Embedding(const job::ModelShape& shape, const ModelOptions& options);
  at::Tensor forward(const at::Tensor& tokens) const;
  at::Tensor weight;
  std::int64_t padding_token;
};

// Cosines and sines of the rotary embedding, [T, 1, head size]. The second half of a row repeats
// the first; the sines of the first half are negated.
struct Rotation {
  at::Tensor cosine, sine;
};

// Where the tokens of a pass stand in their documents. All layers share it.
struct Layout {
  Rotation rotation;                    // [B, T, 1, head size] for packed documents
  std::optional<at::Tensor> positions;  // [B, T], on the host; unset where attention needs none
};

// The cache of one layer.
struct LayerMemory {
  at::Tensor keys, values;  // [B, kv heads, positions, head size]
  std::int64_t length;      // positions that are filled
};

// Causal attention with `heads` queries sharing `kv_heads` keys and values (Ainslie et al., 2023).
struct Attention : torch::nn::Module {
  Attention(const job::ModelShape& shape, const ModelOptions& options);
  // [B, T, D] -> [B, T, D]. `memory`: null, or what was read before and now is added to.
  at::Tensor forward(const at::Tensor& x, const Layout& layout, LayerMemory* memory) const;
  // The arguments and the result are [B, T, heads, head size].
  at::Tensor attend(const at::Tensor& query, const at::Tensor& key, const at::Tensor& value,
                    const Layout& layout) const;
  job::ModelShape shape;
  bool for_gpu;
  std::shared_ptr<Linear> q_proj, k_proj, v_proj, o_proj;
  std::shared_ptr<RmsNorm> q_norm, k_norm;  // null unless the shape asks for them
};

// down(silu(gate x) · up x) (Shazeer, 2020).
struct FeedForward : torch::nn::Module {
  FeedForward(const job::ModelShape& shape, const ModelOptions& options);
  at::Tensor forward(const at::Tensor& x) const;
  std::shared_ptr<Linear> gate_proj, up_proj, down_proj;
};

struct Block : torch::nn::Module {
  Block(const job::ModelShape& shape, const ModelOptions& options);
  at::Tensor forward(const at::Tensor& x, const Layout& layout, LayerMemory* memory) const;
  std::shared_ptr<Attention> self_attn;
  std::shared_ptr<FeedForward> mlp;
  std::shared_ptr<RmsNorm> input_layernorm, post_attention_layernorm;
};

// Everything but the head.
struct LlamaBody : torch::nn::Module {
  LlamaBody(const job::ModelShape& shape, const ModelOptions& options);
  at::Tensor forward(const at::Tensor& tokens, KeyValueCache* cache,
                     const at::Tensor& positions) const;
  Layout layout_of(const at::Tensor& tokens, std::int64_t first, const at::Tensor& positions) const;
  std::shared_ptr<Embedding> embed_tokens;
  std::shared_ptr<torch::nn::Module> layers;
  std::vector<std::shared_ptr<Block>> blocks;
  std::shared_ptr<RmsNorm> norm;
  Rotation rotation;  // of every position; not a parameter
  std::int64_t sliding_window;
  bool for_gpu;
};

struct LlamaModule : torch::nn::Module {
  LlamaModule(const job::ModelShape& shape, const ModelOptions& options);
  at::Tensor head(const at::Tensor& hidden) const;
  std::shared_ptr<LlamaBody> model;
  std::shared_ptr<Linear> lm_head;  // null when tied
};

// What norms, rotation, attention and loss are computed in.
at::ScalarType precise(at::ScalarType dtype) {
  return dtype == at::kDouble ? at::kDouble : at::kFloat;
}

bool computes_for_gpu(const ModelOptions& options) {
  return options.for_gpu || !(options.device.is_cpu() || options.device.is_meta());
}

// Unlike malloc's, these pages do not count as committed memory (unless vm.overcommit_memory = 2).
at::Tensor unreserved(at::IntArrayRef sizes, at::ScalarType dtype) {
  const std::size_t bytes = c10::multiply_integers(sizes) * c10::elementSize(dtype);
  void* const pages = ::mmap(nullptr, bytes, PROT_READ | PROT_WRITE,
                             MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  TORCH_CHECK(pages != MAP_FAILED, "cannot map ", bytes,
              " bytes of address space; check ulimit -v and vm.overcommit_memory");
  return at::from_blob(
      pages, sizes, [bytes](void* memory) { ::munmap(memory, bytes); }, at::dtype(dtype));
}

at::Tensor leaf(at::IntArrayRef sizes, const ModelOptions& options) {
  const at::Tensor tensor = options.device.is_cpu() && !options.has_values
                                ? unreserved(sizes, options.dtype)
                                : at::empty(sizes, at::device(options.device).dtype(options.dtype));
  return tensor.set_requires_grad(true);
}

Rotation make_rotation(const job::ModelShape& shape, const ModelOptions& options) {
  const std::int64_t positions = shape.context_length, size = shape.head_size();
  const at::ScalarType dtype = precise(options.dtype);
  if (options.device.is_meta()) {
    const at::Tensor nothing = at::empty({positions, 1, size}, at::device(at::kMeta).dtype(dtype));
    return {nothing, nothing};
  }
  const at::TensorOptions plain = at::TensorOptions().dtype(at::kDouble);
  Rotation rotation{at::empty({positions, 1, size}, plain), at::empty({positions, 1, size}, plain)};
  const std::vector<double> frequencies = rotary_frequencies(shape);
  auto* cosine = rotation.cosine.mutable_data_ptr<double>();
  auto* sine = rotation.sine.mutable_data_ptr<double>();
  for (std::int64_t position = 0; position < positions; ++position) {
    for (std::int64_t i = 0; i < size; ++i) {
      const double angle =
          static_cast<double>(position) * frequencies[static_cast<std::size_t>(i % (size / 2))];
      cosine[position * size + i] = std::cos(angle);
      sine[position * size + i] = i < size / 2 ? -std::sin(angle) : std::sin(angle);
    }
  }
  return {rotation.cosine.to(options.device, dtype), rotation.sine.to(options.device, dtype)};
}

// x: [B, T, H, size]; pairs are (i, i + size / 2), as in Hugging Face's order of weights.
at::Tensor rotate(const at::Tensor& x, const Rotation& rotation) {
  const at::Tensor wide = x.to(rotation.cosine.scalar_type());
  return at::addcmul(wide * rotation.cosine, wide.roll(x.size(-1) / 2, -1), rotation.sine);
}

Linear::Linear(std::int64_t in, std::int64_t out, const ModelOptions& options, bool has_bias)
    : weight(register_parameter("weight", leaf({out, in}, options))) {
  if (has_bias) bias = register_parameter("bias", leaf({out}, options));
}

at::Tensor Linear::forward(const at::Tensor& x) const {
  return bias.defined() ? at::linear(x, weight, bias) : at::linear(x, weight);
}

RmsNorm::RmsNorm(std::int64_t width, double norm_epsilon, const ModelOptions& options)
    : weight(register_parameter("weight", leaf({width}, options))), epsilon(norm_epsilon) {}

at::Tensor RmsNorm::forward(const at::Tensor& x) const {
  const at::Tensor wide = x.to(precise(x.scalar_type()));
  const at::Tensor length = at::linalg_vector_norm(wide, 2, {-1}, true);
  const at::Tensor scale = at::rsqrt(length.square() / static_cast<double>(x.size(-1)) + epsilon);
  return (wide * scale).to(x.scalar_type()) * weight;
}

Embedding::Embedding(const job::ModelShape& shape, const ModelOptions& options)
    : weight(register_parameter("weight", leaf({shape.vocabulary, shape.dimension}, options))),
      padding_token(shape.padding_token) {}

at::Tensor Embedding::forward(const at::Tensor& tokens) const {
  return at::embedding(weight, tokens, padding_token);
}

Attention::Attention(const job::ModelShape& model_shape, const ModelOptions& options)
    : shape(model_shape), for_gpu(computes_for_gpu(options)) {
  const std::int64_t size = shape.head_size(), width = shape.heads * size;
  const auto projection = [&](std::int64_t heads) {
    return std::make_shared<Linear>(shape.dimension, heads * size, options, shape.attention_bias);
  };
  q_proj = register_module("q_proj", projection(shape.heads));
  k_proj = register_module("k_proj", projection(shape.kv_heads));
  v_proj = register_module("v_proj", projection(shape.kv_heads));
  o_proj = register_module("o_proj", std::make_shared<Linear>(width, shape.dimension, options));
  if (!shape.query_key_norm) return;
  q_norm = register_module("q_norm", std::make_shared<RmsNorm>(size, shape.norm_epsilon, options));
  k_norm = register_module("k_norm", std::make_shared<RmsNorm>(size, shape.norm_epsilon, options));
}

at::Tensor Attention::forward(const at::Tensor& x, const Layout& layout,
                              LayerMemory* memory) const {
  const std::int64_t batch = x.size(0), length = x.size(1), size = shape.head_size();
  const auto split = [&](const at::Tensor& joined, std::int64_t heads,
                         const std::shared_ptr<RmsNorm>& norm = nullptr) {
    const at::Tensor apart = joined.view({batch, length, heads, size});
    return norm ? norm->forward(apart) : apart;
  };
  // A GPU's flash attention kernels do not take fp32.
  const auto narrow = [&](const at::Tensor& wide) {
    return for_gpu ? wide.to(x.scalar_type()) : wide;
  };
  const at::Tensor query =
      narrow(rotate(split(q_proj->forward(x), shape.heads, q_norm), layout.rotation));
  const at::Tensor own_key =
      narrow(rotate(split(k_proj->forward(x), shape.kv_heads, k_norm), layout.rotation));
  const at::Tensor own_value = split(v_proj->forward(x), shape.kv_heads).to(query.scalar_type());
  if (memory != nullptr) {
    memory->keys.narrow(2, memory->length, length).copy_(own_key.transpose(1, 2));
    memory->values.narrow(2, memory->length, length).copy_(own_value.transpose(1, 2));
  }
  at::Tensor joined;
  if (memory != nullptr && length == 1) {
    // Queries that share keys stand as if they were positions of one head: nothing is repeated.
    const std::int64_t seen = memory->length + 1;
    const std::int64_t count =
        shape.sliding_window > 0 ? std::min(seen, shape.sliding_window) : seen;
    joined = at::scaled_dot_product_attention(
        query.view({batch, shape.kv_heads, shape.heads / shape.kv_heads, size})
            .type_as(memory->keys),
        memory->keys.narrow(2, seen - count, count), memory->values.narrow(2, seen - count, count));
  } else {
    joined = attend(query, own_key, own_value, layout);
  }
  joined = joined.reshape({batch, length, shape.heads * size});
  return o_proj->forward(joined.to(x.scalar_type()));
}

at::Tensor Attention::attend(const at::Tensor& query, const at::Tensor& key,
                             const at::Tensor& value, const Layout& layout) const {
  if (for_gpu) {
    return flash_attention(query.transpose(1, 2), key.transpose(1, 2), value.transpose(1, 2),
                           layout.positions, shape.sliding_window)
        .transpose(1, 2);
  }
  if (layout.positions) {
    return document_attention(query.transpose(1, 2), key.transpose(1, 2), value.transpose(1, 2),
                              *layout.positions, shape.sliding_window)
        .transpose(1, 2);
  }
  return at::scaled_dot_product_attention(
             query.transpose(1, 2), key.transpose(1, 2), value.transpose(1, 2), std::nullopt, 0.0,
             /*is_causal=*/true, std::nullopt, /*enable_gqa=*/key.size(2) != shape.heads)
      .transpose(1, 2);
}

FeedForward::FeedForward(const job::ModelShape& shape, const ModelOptions& options) {
  gate_proj = register_module(
      "gate_proj", std::make_shared<Linear>(shape.dimension, shape.feed_forward, options));
  up_proj = register_module("up_proj",
                            std::make_shared<Linear>(shape.dimension, shape.feed_forward, options));
  down_proj = register_module(
      "down_proj", std::make_shared<Linear>(shape.feed_forward, shape.dimension, options));
}

at::Tensor FeedForward::forward(const at::Tensor& x) const {
  return down_proj->forward(at::silu(gate_proj->forward(x)) * up_proj->forward(x));
}

Block::Block(const job::ModelShape& shape, const ModelOptions& options) {
  self_attn = register_module("self_attn", std::make_shared<Attention>(shape, options));
  mlp = register_module("mlp", std::make_shared<FeedForward>(shape, options));
  const auto norm = [&] {
    return std::make_shared<RmsNorm>(shape.dimension, shape.norm_epsilon, options);
  };
  input_layernorm = register_module("input_layernorm", norm());
  post_attention_layernorm = register_module("post_attention_layernorm", norm());
}

at::Tensor Block::forward(const at::Tensor& x, const Layout& layout, LayerMemory* memory) const {
  const at::Tensor attended = x + self_attn->forward(input_layernorm->forward(x), layout, memory);
  return attended + mlp->forward(post_attention_layernorm->forward(attended));
}

LlamaBody::LlamaBody(const job::ModelShape& shape, const ModelOptions& options)
    : sliding_window(shape.sliding_window), for_gpu(computes_for_gpu(options)) {
  embed_tokens = register_module("embed_tokens", std::make_shared<Embedding>(shape, options));
  layers = register_module("layers", std::make_shared<torch::nn::Module>());
  for (std::int64_t layer = 0; layer < shape.layers; ++layer) {
    blocks.push_back(
        layers->register_module(std::to_string(layer), std::make_shared<Block>(shape, options)));
  }
  norm = register_module("norm",
                         std::make_shared<RmsNorm>(shape.dimension, shape.norm_epsilon, options));
  rotation = make_rotation(shape, options);
}

Layout LlamaBody::layout_of(const at::Tensor& tokens, std::int64_t first,
                            const at::Tensor& positions) const {
  const std::int64_t length = tokens.size(1);
  const auto rows = [&](const at::Tensor& table) {
    return positions.defined() ? at::index(table, c10::List<std::optional<at::Tensor>>({positions}))
                               : table.narrow(0, first, length);
  };
  Layout layout{{rows(rotation.cosine), rows(rotation.sine)}, std::nullopt};
  if (positions.defined()) {
    // Only an eager pass on a device copies. Under capture this stays a view of the input.
    layout.positions = positions.is_cpu() || positions.is_meta() ? positions : positions.cpu();
  } else if (!for_gpu && sliding_window > 0 && sliding_window < length) {
    layout.positions = at::arange(length, tokens.options()).expand_as(tokens);
  }
  return layout;
}

at::Tensor LlamaBody::forward(const at::Tensor& tokens, KeyValueCache* cache,
                              const at::Tensor& positions) const {
  const std::int64_t first = cache != nullptr ? cache->length : 0, length = tokens.size(1);
  const Layout layout = layout_of(tokens, first, positions);
  at::Tensor x = embed_tokens->forward(tokens);
  for (std::size_t layer = 0; layer < blocks.size(); ++layer) {
    std::optional<LayerMemory> memory;
    if (cache != nullptr) memory = {cache->keys[layer], cache->values[layer], first};
    x = blocks[layer]->forward(x, layout, memory ? &*memory : nullptr);
  }
  if (cache != nullptr) cache->length += length;
  return norm->forward(x);
}

LlamaModule::LlamaModule(const job::ModelShape& shape, const ModelOptions& options) {
  model = register_module("model", std::make_shared<LlamaBody>(shape, options));
  if (!shape.tied_head) {
    lm_head = register_module("lm_head",
                              std::make_shared<Linear>(shape.dimension, shape.vocabulary, options));
  }
}

at::Tensor LlamaModule::head(const at::Tensor& hidden) const {
  const at::Tensor& weight = lm_head ? lm_head->weight : model->embed_tokens->weight;
  return at::linear(hidden, weight).to(precise(hidden.scalar_type()));
}

class LlamaImpl final : public Llama {
 public:
  LlamaImpl(const job::ModelShape& shape, const ModelOptions& options)
      : llama_(std::make_shared<LlamaModule>(shape, options)) {}
  at::Tensor hidden(const at::Tensor& tokens, KeyValueCache* cache,
                    const at::Tensor& positions) const override {
    return llama_->model->forward(tokens, cache, positions);
  }
  at::Tensor head(const at::Tensor& hidden) const override { return llama_->head(hidden); }
  std::vector<std::pair<std::string, at::Tensor>> parameters() const override {
    return llama_->named_parameters().pairs();
  }
  torch::nn::Module& module() override { return *llama_; }

 private:
  std::shared_ptr<LlamaModule> llama_;
};

}  // namespace

std::unique_ptr<Llama> make_llama(const job::ModelShape& shape, const ModelOptions& options) {
  return std::make_unique<LlamaImpl>(shape, options);
}

}  // namespace teson::model
