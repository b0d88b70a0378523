#include <fmt/format.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>
#include <nlohmann/json.hpp>

#include "teson/base/file.h"
#include "teson/base/little_endian.h"
#include "teson/base/test_folder.h"
#include "teson/data/bpe.h"
#include "teson/data/chatml.h"
#include "teson/weights/export.h"
#include "teson/weights/hugging_face.h"
#include "teson/weights/model_source.h"
#include "teson/weights/tensor_files.h"

namespace teson::weights {
namespace {
namespace fs = std::filesystem;

using testing::HasSubstr;

const fs::path models = fs::path(TESON_SOURCE_DIR) / "tests/models";

std::string file_of(const std::string& header, std::size_t payload) {
  std::string file;
  put_number(file, std::uint64_t{header.size()});
  return file + header + std::string(payload, 'x');
}

std::string error_of(const std::string& file) {
  const auto tensors = decode_header(file, file.size());
  return tensors ? "none" : tensors.error().message;
}

TEST(Safetensors, a_header_is_read_as_the_format_says) {
  const std::string file =
      file_of(R"({"b":{"dtype":"F16","shape":[2,3],"data_offsets":[4,16]},)"
              R"("a":{"dtype":"F32","shape":[],"data_offsets":[0,4]},"__metadata__":{"x":"y"}})",
              16);
  const auto tensors = decode_header(file, file.size());
  ASSERT_TRUE(tensors) << tensors.error().message;
  ASSERT_EQ(tensors->size(), 2U);
  EXPECT_EQ(tensors->at(0).name, "a");
  EXPECT_EQ(tensors->at(0).elements(), 1U);
  EXPECT_EQ(tensors->at(1).offset, file.size() - 12);
  EXPECT_EQ(tensors->at(1).shape, (std::vector<std::int64_t>{2, 3}));
}

TEST(Safetensors, what_does_not_fit_is_named) {
  const auto tensor = [](const char* shape, const char* offsets) {
    return fmt::format(R"("t":{{"dtype":"F32","shape":{},"data_offsets":{}}})", shape, offsets);
  };
  EXPECT_THAT(error_of("abc"), HasSubstr("too short"));
  EXPECT_THAT(error_of(std::string(100, '\xff')), HasSubstr("header does not fit"));
  EXPECT_THAT(error_of(file_of("{", 0)), HasSubstr("JSON"));
  EXPECT_THAT(error_of(file_of("{" + tensor("[2]", "[0,8]") + "}", 7)), HasSubstr("cut off"));
  EXPECT_THAT(error_of(file_of("{" + tensor("[2]", "[0,8]") + "}", 9)),
              HasSubstr("tensors end after"));
  EXPECT_THAT(error_of(file_of("{" + tensor("[3]", "[0,8]") + "}", 8)), HasSubstr("shape takes"));
  EXPECT_THAT(error_of(file_of("{" + tensor("[1]", "[4,8]") + "}", 8)), HasSubstr("begin"));
  EXPECT_THAT(error_of(file_of("{" + tensor("[4294967296,4294967296]", "[0,0]") + "}", 0)),
              HasSubstr("shape takes"));
  EXPECT_THAT(error_of(file_of("{" + tensor("[-1]", "[0,4]") + "}", 4)), HasSubstr("shape"));
}

TEST(HuggingFaceConfig, other_models_are_refused_by_the_field) {
  const std::string llama = read_file(models / "llama/config.json").value();
  const auto changed = [&](std::string_view from, std::string_view to) {
    std::string text = llama;
    text.replace(text.find(from), from.size(), to);
    const auto shape = parse_config_json(text);
    return shape ? "none" : shape.error().message;
  };
  EXPECT_EQ(changed("llama", "llama"), "none");
  EXPECT_THAT(changed("\"model_type\": \"llama\"", "\"model_type\": \"gpt2\""),
              HasSubstr("model_type"));
  EXPECT_THAT(changed("silu", "gelu"), HasSubstr("hidden_act"));
  EXPECT_THAT(changed("\"llama3\"", "\"yarn\""), HasSubstr("rope_parameters.rope_type"));
  EXPECT_THAT(changed("\"attention_bias\": false", "\"attention_bias\": true"),
              HasSubstr("attention_bias"));
  EXPECT_THAT(changed("\"hidden_size\": 8", "\"hidden_size\": 0"), HasSubstr("model.hidden"));
}

TEST(HuggingFaceIndex, names_files_of_its_own_folder_only) {
  const auto files =
      parse_index_json(index_json({{"a", "1.safetensors"}, {"b", "1.safetensors"}}, 8));
  EXPECT_EQ(files.value(), (std::vector<std::string>{"1.safetensors"}));
  for (const char* file : {"../x.safetensors", "/etc/passwd", "weights.bin"})
    EXPECT_FALSE(parse_index_json(index_json({{"a", file}}, 8))) << file;
}

// Whole numbers of every parameter of two models on disk.
void expect_equal(const ModelSource& left, const ModelSource& right) {
  EXPECT_EQ(left.shape(), right.shape());
  ASSERT_EQ(left.parameters().size(), right.parameters().size());
  for (std::size_t i = 0; i < left.parameters().size(); ++i) {
    EXPECT_EQ(left.parameters()[i].name, right.parameters()[i].name);
    std::vector<float> a(left.parameters()[i].elements), b(right.parameters()[i].elements);
    ASSERT_TRUE(left.read(i, 0, a) && right.read(i, 0, b));
    EXPECT_EQ(a, b) << left.parameters()[i].name;
    std::vector<float> last(1);
    ASSERT_TRUE(left.read(i, a.size() - 1, last));
    EXPECT_EQ(last.front(), a.back());
  }
}

TEST(Export, what_is_written_is_read_again_in_one_file_or_many) {
  const TestFolder folder;
  int number = 0;
  for (const auto& [name, type] :
       {std::pair("llama", NumberType::fp32), std::pair("mistral", NumberType::fp32),
        std::pair("qwen2", NumberType::bf16), std::pair("qwen3", NumberType::fp16)}) {
    const auto source = ModelSource::open(models / name);
    ASSERT_TRUE(source) << source.error().message;
    for (const std::uint64_t file_bytes : {1U << 30, 500U}) {
      const fs::path out = folder.path() / fmt::format("{}", ++number);
      const auto written =
          export_model(**source, out, {.type = type, .file_bytes_max = file_bytes});
      ASSERT_TRUE(written) << written.error().message;
      EXPECT_EQ(fs::exists(out / index_file), file_bytes == 500);
      const auto again = ModelSource::open(out);
      ASSERT_TRUE(again) << again.error().message;
      expect_equal(**source, **again);
      EXPECT_THAT(export_model(**source, out).error().message, HasSubstr("is there already"));
    }
  }
  for (const auto& entry : fs::directory_iterator(folder.path()))
    EXPECT_EQ(entry.path().string().find("partial"), std::string::npos) << entry.path();
}

TEST(Export, a_tokenizer_that_knows_conversations_has_their_template) {
  const TestFolder folder;
  for (const bool knows : {false, true}) {
    const fs::path model = folder.path() / (knows ? "chat" : "text"), out = model.string() + "-hf";
    fs::copy(models / "llama", model);
    const auto tokenizer = data::Tokenizer::from_merges(
        {}, knows ? std::span(data::turn_names) : std::span<const std::string_view>());
    ASSERT_TRUE(write_file_atomic(model / "tokenizer.json", tokenizer.json()));
    const auto written = export_model(*ModelSource::open(model).value(), out);
    ASSERT_TRUE(written) << written.error().message;
    const auto read = [&](const char* name) {
      return nlohmann::json::parse(read_file(out / name, 1 << 20).value());
    };
    const auto settings = read("tokenizer_config.json");
    EXPECT_EQ(settings["eos_token"], "<|endoftext|>");
    EXPECT_EQ(settings.contains("chat_template"), knows);
    EXPECT_EQ(settings.value("chat_template", ""), knows ? data::chatml_template : "");
    // <|endoftext|>, and <|im_end|>.
    EXPECT_EQ(read("config.json")["eos_token_id"].dump(), knows ? "[256,258]" : "256");
  }
}

TEST(Export, one_that_is_interrupted_leaves_nothing) {
  const TestFolder folder;
  std::stop_source interrupted;
  interrupted.request_stop();
  const auto written = export_model(*ModelSource::open(models / "llama").value(),
                                    folder.path() / "out", {}, interrupted.get_token());
  ASSERT_FALSE(written);
  EXPECT_EQ(written.error().kind, ErrorKind::aborted);
  EXPECT_TRUE(fs::is_empty(folder.path()));
}

TEST(TensorFiles, a_file_that_is_cut_off_is_named) {
  const TestFolder folder;
  fs::copy(models / "llama", folder.path() / "llama");
  const fs::path second = folder.path() / "llama/model-00002-of-00002.safetensors";
  fs::resize_file(second, fs::file_size(second) - 1);
  EXPECT_THAT(ModelSource::open(folder.path() / "llama").error().message,
              HasSubstr("00002-of-00002"));
  fs::remove(second);
  EXPECT_FALSE(ModelSource::open(folder.path() / "llama"));
}

}  // namespace
}  // namespace teson::weights
