#include "teson/weights/hugging_face.h"

#include <algorithm>
#include <array>
#include <optional>
#include <set>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "teson/base/contains.h"
#include "teson/base/json.h"
#include "teson/console/terminal_text.h"
#include "teson/weights/tensor_files.h"

namespace teson::weights {
namespace {

using Json = nlohmann::json;
using OrderedJson = nlohmann::ordered_json;

constexpr std::size_t files_max = 1024;

// A model type, with the defaults that transformers gives to omitted keys.
struct Architecture {
  std::string_view type, class_name;
  std::int64_t vocabulary, feed_forward, context;
  std::optional<std::int64_t> kv_heads, head_size;  // none: they follow from the query heads
};
constexpr Architecture llama = {"llama", "LlamaForCausalLM", 32000, 11008, 2048, {}, {}};
constexpr Architecture mistral = {"mistral", "MistralForCausalLM", 32000, 14336, 131072, 8, {}};
constexpr Architecture qwen2 = {"qwen2", "Qwen2ForCausalLM", 151936, 22016, 32768, 32, {}};
constexpr Architecture qwen3 = {"qwen3", "Qwen3ForCausalLM", 151936, 22016, 32768, 32, 128};
constexpr std::array architectures = {llama, mistral, qwen2, qwen3};

// An omitted key takes the default, but an explicit null does not.
std::optional<std::int64_t> nullable(const Json& config, JsonFields& fields, const char* name,
                                     std::optional<std::int64_t> omitted) {
  return config.contains(name) ? fields.optional_whole<std::int64_t>(name) : omitted;
}

std::int64_t whole_or(JsonFields& fields, const char* name, std::int64_t unset) {
  return fields.optional_whole<std::int64_t>(name).value_or(unset);
}

bool has_entries(JsonFields& fields, const char* name) {
  return fields.is_set(name) && !fields.object(name).empty();
}

void refuse(JsonFields& fields, const char* name, std::string_view expected,
            std::string_view feature) {
  fields.wrong(name, fmt::format("{}, found {}", expected, feature));
}

void refuse_unsupported(JsonFields& fields, const Architecture& architecture) {
  if (fields.is_set("architectures")) {
    for (const std::string& name : fields.texts("architectures")) {
      if (name.ends_with("ForCausalLM")) continue;
      refuse(fields, "architectures", architecture.class_name, console::printable(name));
    }
  }
  if (has_entries(fields, "quantization_config"))
    refuse(fields, "quantization_config", "none", "quantization");
  if (fields.is_set("auto_map") && fields.object("auto_map").contains("AutoModelForCausalLM"))
    refuse(fields, "auto_map", "none", "custom model code");
  if (fields.optional_real("attention_dropout").value_or(0) != 0)
    refuse(fields, "attention_dropout", "0", "dropout");
  if (fields.is_set("transformers_weights")) {
    const std::string file = fields.text("transformers_weights");
    if (file != tensors_file && file != index_file)
      refuse(fields, "transformers_weights", tensors_file, "another file name");
  }
  const std::string activation = fields.is_set("hidden_act") ? fields.text("hidden_act") : "silu";
  if (activation != "silu" && activation != "swish")
    refuse(fields, "hidden_act", "\"silu\"", console::printable(activation));
  if (architecture.type != qwen2.type && fields.flag("attention_bias"))
    refuse(fields, "attention_bias", "false", "a bias in the output projection");
  if (fields.flag("mlp_bias")) refuse(fields, "mlp_bias", "false", "a bias in the MLP");
  if (fields.is_set("is_causal") && !fields.flag("is_causal"))
    refuse(fields, "is_causal", "true", "bidirectional attention");
  if (has_entries(fields, "per_layer_config"))
    refuse(fields, "per_layer_config", "none", "a different configuration per layer");
}

void read_sizes(const Json& config, JsonFields& fields, const Architecture& defaults,
                job::ModelShape& shape) {
  shape.vocabulary = whole_or(fields, "vocab_size", defaults.vocabulary);
  shape.dimension = whole_or(fields, "hidden_size", 4096);
  shape.layers = whole_or(fields, "num_hidden_layers", 32);
  shape.heads = whole_or(fields, "num_attention_heads", 32);
  shape.kv_heads =
      nullable(config, fields, "num_key_value_heads", defaults.kv_heads).value_or(shape.heads);
  shape.feed_forward = whole_or(fields, "intermediate_size", defaults.feed_forward);
  shape.context_length = whole_or(fields, "max_position_embeddings", defaults.context);
  if (shape.heads == 0) return;
  const std::int64_t quotient = shape.dimension / shape.heads;
  const std::int64_t size =
      nullable(config, fields, "head_dim", defaults.head_size).value_or(quotient);
  if (size != quotient || shape.dimension % shape.heads != 0) shape.own_head_size = size;
}

// These two may stand at the top level or among the rotary parameters, which take precedence.
void read_rotary_base(JsonFields& fields, job::ModelShape& shape) {
  shape.rope_theta = fields.optional_real("rope_theta").value_or(shape.rope_theta);
  if (fields.optional_real("partial_rotary_factor").value_or(1) != 1)
    refuse(fields, "partial_rotary_factor", "1", "a partial rotary embedding");
}

// As in transformers, the older rope_scaling replaces all of rope_parameters.
void read_rotary(JsonFields& fields, job::ModelShape& shape) {
  shape.rope_theta = 10000.0;
  read_rotary_base(fields, shape);
  const char* place = has_entries(fields, "rope_scaling") ? "rope_scaling" : "rope_parameters";
  if (!fields.is_set(place)) return;
  JsonFields rotary(fields.object(place), fields, std::string(place) + ".");
  if (rotary.is_set("full_attention") || rotary.is_set("sliding_attention"))
    refuse(fields, place, "one set of parameters", "a rotary embedding per layer type");
  read_rotary_base(rotary, shape);
  const char* type_key = rotary.is_set("rope_type") ? "rope_type" : "type";
  const std::string type = rotary.optional_text(type_key);
  if (type == "default" || type.empty()) return;
  if (type != "llama3")
    return refuse(rotary, type_key, "\"llama3\" or \"default\"", console::printable(type));
  const char* original = "original_max_position_embeddings";
  shape.rope_scaling = job::RopeScaling{
      rotary.real("factor"), rotary.real("low_freq_factor"), rotary.real("high_freq_factor"),
      whole_or(fields, original, whole_or(rotary, original, shape.context_length))};
}

// Llama ignores a window, Mistral applies it, and Qwen does from layer max_window_layers on if
// use_sliding_window is set. layer_types overrides the choice of layers.
void read_window(const Json& config, JsonFields& fields, const Architecture& architecture,
                 job::ModelShape& shape) {
  if (architecture.type == llama.type) return;
  const bool is_mistral = architecture.type == mistral.type;
  std::optional<std::int64_t> window;
  if (is_mistral || fields.flag("use_sliding_window"))
    window = nullable(config, fields, "sliding_window", 4096);
  std::int64_t full_layers = shape.layers;
  if (window) full_layers = is_mistral ? 0 : whole_or(fields, "max_window_layers", 28);
  const bool is_listed = fields.is_set("layer_types");
  if (is_listed) {
    const std::vector<std::string> types = fields.texts("layer_types");
    full_layers = std::ranges::count(types, "full_attention");
    const std::int64_t sliding = window ? std::ranges::count(types, "sliding_attention") : 0;
    if (std::ssize(types) != shape.layers || full_layers + sliding != shape.layers)
      return fields.wrong("layer_types",
                          "one entry per layer: \"full_attention\" or, with a sliding window, "
                          "\"sliding_attention\"");
  }
  if (!window || full_layers >= shape.layers) return;
  if (*window == 0) return fields.wrong("sliding_window", "at least 1, or null for no window");
  if (full_layers == 0) {
    shape.sliding_window = *window;
  } else if (*window < shape.context_length) {
    refuse(fields, is_listed ? "layer_types" : "max_window_layers",
           "the same attention in all layers", "a sliding window in only some of them");
  }
}

// It is nn.Embedding's padding_idx, which counts from the end if it is negative.
void read_padding(const Json& config, JsonFields& fields, job::ModelShape& shape) {
  if (!fields.is_set("pad_token_id")) return;
  const Json& value = config["pad_token_id"];
  const bool is_negative = value.is_number_integer() && !value.is_number_unsigned();
  shape.padding_token = is_negative ? shape.vocabulary + value.get<std::int64_t>()
                                    : fields.whole<std::int64_t>("pad_token_id");
  if (shape.padding_token < 0 || shape.padding_token >= shape.vocabulary)
    fields.wrong("pad_token_id",
                 fmt::format("null or a token id below vocab_size, {}", shape.vocabulary));
}

const Architecture& architecture_of(const job::ModelShape& shape, bool was_mistral) {
  if (shape.query_key_norm) return qwen3;
  if (shape.attention_bias) return qwen2;
  // Mistral is Llama with an optional window, and without the rule that heads divide the width.
  return was_mistral || shape.sliding_window > 0 || shape.dimension % shape.heads != 0 ? mistral
                                                                                       : llama;
}

void write_window(const job::ModelShape& shape, bool is_mistral, OrderedJson& config) {
  if (is_mistral) config["sliding_window"] = nullptr;  // omitted, it would be 4096
  if (shape.sliding_window == 0) return;
  config["sliding_window"] = shape.sliding_window;
  if (is_mistral) return;
  config["use_sliding_window"] = true;
  config["max_window_layers"] = 0;
}

}  // namespace

Result<job::ModelShape> parse_config_json(std::string_view text) {
  TESON_TRY(const Json config, parse_json(text));
  JsonFields fields(config);
  const std::string type = fields.text("model_type");
  const auto architecture = std::ranges::find(architectures, type, &Architecture::type);
  if (architecture == architectures.end())
    refuse(fields, "model_type", R"("llama", "mistral", "qwen2" or "qwen3")",
           console::printable(type));
  TESON_TRY_VOID(fields.check());
  refuse_unsupported(fields, *architecture);
  job::ModelShape shape;
  shape.attention_bias = type == qwen2.type;
  shape.query_key_norm = type == qwen3.type;
  shape.norm_epsilon = fields.optional_real("rms_norm_eps").value_or(1e-6);
  shape.tied_head = fields.flag("tie_word_embeddings");
  read_sizes(config, fields, *architecture, shape);
  read_rotary(fields, shape);
  read_window(config, fields, *architecture, shape);
  read_padding(config, fields, shape);
  TESON_TRY_VOID(fields.check());
  TESON_TRY_VOID(job::validate(shape));
  return shape;
}

Result<void> untie_distinct_head(const TensorFiles& files, job::ModelShape& shape) {
  constexpr std::uint64_t numbers_at_once = 1U << 16;
  const auto& tensors = files.tensors();
  const auto head = tensors.find("lm_head.weight");
  const auto table = tensors.find("model.embed_tokens.weight");
  if (head == tensors.end() || table == tensors.end()) return {};
  if (head->second.shape != table->second.shape) shape.tied_head = false;
  const std::uint64_t elements = head->second.elements();
  for (std::uint64_t done = 0; shape.tied_head && done < elements; done += numbers_at_once) {
    std::vector<float> left(std::min(elements - done, numbers_at_once)), right(left.size());
    TESON_TRY_VOID(files.read(head->first, done, left));
    TESON_TRY_VOID(files.read(table->first, done, right));
    shape.tied_head = left == right;
  }
  return {};
}

std::string config_json(const job::ModelShape& shape, const ConfigDetails& details) {
  const Architecture& architecture = architecture_of(shape, details.was_mistral);
  OrderedJson config;
  config["architectures"] = {architecture.class_name};
  config["model_type"] = architecture.type;
  config["vocab_size"] = shape.vocabulary;
  config["hidden_size"] = shape.dimension;
  config["num_hidden_layers"] = shape.layers;
  config["num_attention_heads"] = shape.heads;
  config["num_key_value_heads"] = shape.kv_heads;
  config["head_dim"] = shape.head_size();
  config["intermediate_size"] = shape.feed_forward;
  config["max_position_embeddings"] = shape.context_length;
  config["hidden_act"] = "silu";
  config["rms_norm_eps"] = shape.norm_epsilon;
  config["rope_theta"] = shape.rope_theta;
  config["rope_scaling"] = nullptr;
  if (const auto& scaling = shape.rope_scaling) {
    config["rope_scaling"] = {{"rope_type", "llama3"},
                              {"factor", scaling->factor},
                              {"low_freq_factor", scaling->low_freq_factor},
                              {"high_freq_factor", scaling->high_freq_factor},
                              {"original_max_position_embeddings", scaling->original_context}};
  }
  config["tie_word_embeddings"] = shape.tied_head;
  write_window(shape, architecture.type == mistral.type, config);
  if (shape.padding_token >= 0) config["pad_token_id"] = shape.padding_token;
  const NumberType type = details.type;
  config["torch_dtype"] = type == NumberType::fp32   ? "float32"
                          : type == NumberType::fp16 ? "float16"
                                                     : "bfloat16";
  return dump_json(config, 2) + "\n";
}

Result<std::vector<std::string>> parse_index_json(std::string_view text) {
  TESON_TRY(const Json index, parse_json(text));
  JsonFields fields(index);
  const Json& map = fields.object("weight_map");
  TESON_TRY_VOID(fields.check());
  std::set<std::string> files;
  for (const auto& [tensor, file] : map.items()) {
    const std::string name = file.is_string() ? file.get<std::string>() : "";
    if (contains(name, '/') || !name.ends_with(".safetensors"))
      return fail(ErrorKind::invalid,
                  fmt::format("tensor '{}': expected the name of a .safetensors file in the same "
                              "folder, found '{}'",
                              console::printable(tensor), console::printable(name)));
    files.insert(name);
  }
  if (files.empty() || files.size() > files_max)
    return fail(ErrorKind::invalid,
                fmt::format("expected 1 to {} files, found {}", files_max, files.size()));
  return std::vector(files.begin(), files.end());
}

std::string index_json(const std::vector<IndexEntry>& entries, std::uint64_t bytes) {
  OrderedJson index;
  index["metadata"] = {{"total_size", bytes}};
  OrderedJson& map = index["weight_map"];
  for (const IndexEntry& entry : entries)
    map[entry.tensor] = entry.file;
  return dump_json(index, 2) + "\n";
}

}  // namespace teson::weights
