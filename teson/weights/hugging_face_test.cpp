// Expected values are those of the configuration classes in transformers 5.
#include "teson/weights/hugging_face.h"

#include <string>
#include <utility>

#include <fmt/format.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "teson/base/file.h"
#include "teson/base/test_folder.h"
#include "teson/job/config.h"
#include "teson/weights/model_source.h"
#include "teson/weights/tensor_files.h"

namespace teson::weights {
namespace {

using testing::HasSubstr;

Result<job::ModelShape> parse(std::string_view type, std::string_view fields) {
  return parse_config_json(fmt::format(R"({{"model_type": "{}", "num_hidden_layers": 2{}{}}})",
                                       type, fields.empty() ? "" : ",", fields));
}

// Every shape must also survive an export and a run's configuration.
job::ModelShape shape_of(std::string_view type, std::string_view fields = "") {
  const job::ModelShape shape = parse(type, fields).value();
  EXPECT_EQ(parse_config_json(config_json(shape, {})).value(), shape) << fields;
  job::Config config;
  EXPECT_TRUE(job::take_numbers(config, job::model_section(shape), "the model"));
  EXPECT_EQ(job::model_shape(config).value(), shape) << fields;
  return shape;
}

TEST(HuggingFaceConfig, omitted_keys_have_the_defaults_of_the_model_type) {
  EXPECT_EQ(shape_of("llama").context_length, 2048);
  EXPECT_EQ(shape_of("llama", R"("num_attention_heads": 64)").kv_heads, 64);
  EXPECT_EQ(shape_of("qwen2", R"("num_attention_heads": 64)").kv_heads, 32);
  EXPECT_EQ(shape_of("qwen2", R"("num_attention_heads": 64, "num_key_value_heads": null)").kv_heads,
            64);
  EXPECT_EQ(shape_of("mistral").kv_heads, 8);
  EXPECT_EQ(shape_of("mistral").sliding_window, 4096);
  EXPECT_EQ(shape_of("mistral").context_length, 131072);
  EXPECT_EQ(shape_of("qwen3", R"("hidden_size": 1024)").head_size(), 128);
  const job::ModelSection section = job::model_section(shape_of("llama"));
  EXPECT_FALSE(section.sliding_window || section.padding_token);
}

TEST(HuggingFaceConfig, a_window_applies_where_transformers_applies_it) {
  const auto window = [](const char* type, const std::string& fields) {
    return shape_of(type, R"("sliding_window": 16)" + fields).sliding_window;
  };
  const std::string used = R"(, "use_sliding_window": true)";
  const std::string types = R"(, "layer_types": )";
  EXPECT_EQ(window("llama", used), 0);
  EXPECT_EQ(window("mistral", ""), 16);
  EXPECT_EQ(window("mistral", types + R"(["full_attention", "full_attention"])"), 0);
  EXPECT_EQ(window("qwen2", R"(, "max_window_layers": 0)"), 0);
  EXPECT_EQ(window("qwen2", used), 0);
  EXPECT_EQ(window("qwen2", used + R"(, "max_window_layers": 0)"), 16);
  EXPECT_EQ(window("qwen3", used + types + R"(["sliding_attention", "sliding_attention"])"), 16);
  EXPECT_EQ(shape_of("mistral", R"("sliding_window": null)").sliding_window, 0);
}

TEST(HuggingFaceConfig, rope_scaling_replaces_rope_parameters_unless_it_is_empty) {
  const std::string both = R"("rope_theta": 100, "rope_parameters": {"rope_theta": 200}, )";
  EXPECT_EQ(shape_of("llama", both + R"("rope_scaling": {})").rope_theta, 200);
  const job::ModelShape shape = shape_of("llama", both + R"("rope_scaling":
      {"type": "llama3", "factor": 2, "low_freq_factor": 1, "high_freq_factor": 4})");
  EXPECT_EQ(shape.rope_theta, 100);
  EXPECT_EQ(shape.rope_scaling, (job::RopeScaling{2, 1, 4, 2048}));
}

TEST(HuggingFaceConfig, a_negative_padding_token_counts_from_the_end) {
  EXPECT_EQ(shape_of("llama", R"("pad_token_id": 0)").padding_token, 0);
  EXPECT_EQ(shape_of("llama", R"("pad_token_id": -1)").padding_token, 31999);
}

TEST(HuggingFaceConfig, what_llama_cannot_express_is_exported_as_mistral) {
  for (const char* fields : {"", R"("sliding_window": null, "hidden_size": 100, "head_dim": 8)"})
    EXPECT_THAT(config_json(shape_of("mistral", fields), {}), HasSubstr("MistralForCausalLM"));
}

TEST(HuggingFaceConfig, unsupported_features_are_refused_by_name) {
  const std::pair<std::string, std::string> cases[] = {
      {"architectures", R"(["Qwen3ForSequenceClassification"])"},
      {"attention_dropout", "0.1"},
      {"auto_map", R"({"AutoModelForCausalLM": "modeling.Model"})"},
      {"is_causal", "false"},
      {"layer_types", R"(["full_attention", "sliding_attention"])"},
      {"layer_types", R"(["linear_attention", "linear_attention"])"},
      {"max_window_layers", "1"},
      {"pad_token_id", "151936"},
      {"partial_rotary_factor", "0.5"},
      {"per_layer_config", R"({"1": {"rms_norm_eps": 0.1}})"},
      {"quantization_config", R"({"quant_method": "fp8"})"},
      {"rope_parameters", R"({"partial_rotary_factor": 0.5})"},
      {"rope_parameters", R"({"full_attention": {"rope_theta": 100}})"},
      {"rope_scaling", R"({"type": "linear", "factor": 2})"},
      {"transformers_weights", R"("other.safetensors")"}};
  for (const auto& [name, value] : cases) {
    const auto shape =
        parse("qwen3", fmt::format(R"("use_sliding_window": true, "{}": {})", name, value));
    ASSERT_FALSE(shape) << name;
    EXPECT_THAT(shape.error().message, HasSubstr("field \"" + name));
  }
}

TEST(HuggingFaceConfig, a_stored_head_is_tied_only_if_it_equals_the_embedding) {
  const TestFolder folder;
  ASSERT_TRUE(write_file_atomic(folder.path() / "config.json",
                                R"({"model_type": "llama", "tie_word_embeddings": true})"));
  std::vector<StoredTensor> tensors;
  for (const char* name : {"lm_head.weight", "model.embed_tokens.weight"})
    tensors.push_back({.name = name, .type = NumberType::fp32, .shape = {1000, 100}});
  std::string file = encode_header(tensors) + std::string(800'000, 'x');
  for (const bool equal : {true, false}) {
    if (!equal) file.back() = 'y';
    ASSERT_TRUE(write_file_atomic(folder.path() / tensors_file, file));
    const auto source = ModelSource::open(folder.path()).value();
    EXPECT_EQ(source->shape()->tied_head, equal);
    EXPECT_EQ(source->parameters().size(), equal ? 1U : 2U);
  }
}

}  // namespace
}  // namespace teson::weights
