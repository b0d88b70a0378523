#pragma once

#include <algorithm>
#include <array>
#include <cfloat>
#include <cmath>
#include <csignal>
#include <cstddef>
#include <cstdint>
#include <cstring>

#include <ucontext.h>

#include "teson/base/processor.h"

namespace teson::graph {

struct EmulatedTile {
  std::size_t rows = 0, bytes = 0;  ///< bytes: of a row
  std::array<std::array<std::uint8_t, 64>, 16> data{};
};

/// An instruction with a VEX prefix of three bytes, as all of AMX have.
struct VexInstruction {
  explicit VexInstruction(const greg_t* registers)
      : next(reinterpret_cast<const std::uint8_t*>(registers[REG_RIP])) {
    is_known = next[0] == 0xC4 && (next[1] & 0x1F) == 2 && (next[2] & 0x84) == 0;
    prefix = next[2] & 3;
    third = (static_cast<std::size_t>(~next[2]) >> 3) & 7;
    code = next[3];
    first = (next[4] >> 3) & 7;
    second = next[4] & 7;
    const int base_high = (next[1] & 0x20) == 0 ? 8 : 0, index_high = (next[1] & 0x40) == 0 ? 8 : 0;
    const int displaced = next[4] >> 6;
    in_memory = displaced != 3;
    next += 5;
    if (!is_known || !in_memory) return;
    int base = static_cast<int>(second);
    if (base == 4) {
      const int scaled = *next++;
      base = scaled & 7;
      const int index = ((scaled >> 3) & 7) + index_high;
      if (index != 4) stride = value(registers, index) << (scaled >> 6);
    }
    is_known = displaced != 0 || base != 5;  // not relative to the instruction
    address = value(registers, base + base_high);
    if (displaced == 1) address += static_cast<std::int8_t>(*next++);
    if (displaced == 2) {
      std::int32_t distance = 0;
      std::memcpy(&distance, next, sizeof(distance));
      address += distance;
      next += sizeof(distance);
    }
  }

  static long value(const greg_t* registers, int number) {
    constexpr std::array places = {REG_RAX, REG_RCX, REG_RDX, REG_RBX, REG_RSP, REG_RBP,
                                   REG_RSI, REG_RDI, REG_R8,  REG_R9,  REG_R10, REG_R11,
                                   REG_R12, REG_R13, REG_R14, REG_R15};
    return registers[places[static_cast<std::size_t>(number)]];
  }

  const std::uint8_t* next;
  bool is_known = false, in_memory = false;
  int prefix = 0, code = 0;                      ///< prefix 2: F3; 3: F2
  std::size_t first = 0, second = 0, third = 0;  ///< operands that are registers
  long address = 0, stride = 0;
};

/// As long as this lives, the instructions of internal/amx_tiles.h work on any x86-64 processor.
/// One that does not know them raises SIGILL, and then this does what the manual says ("Intel 64
/// and IA-32 Architectures Software Developer's Manual", volume 2). For one thread.
class AmxInstructions {
 public:
  AmxInstructions() : is_emulated_(!has_bf16_tiles()) {
    if (!is_emulated_) return;
    struct sigaction action{};
    action.sa_sigaction = on_signal;
    action.sa_flags = SA_SIGINFO;
    ::sigaction(SIGILL, &action, &before_);
  }
  ~AmxInstructions() {
    if (is_emulated_) ::sigaction(SIGILL, &before_, nullptr);
  }
  AmxInstructions(const AmxInstructions&) = delete;
  AmxInstructions& operator=(const AmxInstructions&) = delete;

 private:
  static void on_signal(int /*signal*/, siginfo_t* /*info*/, void* context) {
    greg_t* const registers = static_cast<ucontext_t*>(context)->uc_mcontext.gregs;
    const VexInstruction instruction(registers);
    if (!instruction.is_known || !execute(instruction)) {
      std::signal(SIGILL, SIG_DFL);  // it is met again, and ends the process
      return;
    }
    registers[REG_RIP] = reinterpret_cast<greg_t>(instruction.next);
  }

  static bool execute(const VexInstruction& it) {
    EmulatedTile& tile = tiles_[it.first];
    if (it.code == 0x49 && it.prefix == 0) {
      if (it.in_memory) return configure(reinterpret_cast<const std::uint8_t*>(it.address));
      tiles_ = {};
      return true;
    }
    if (it.code == 0x5C && it.prefix == 2 && !it.in_memory)
      return multiply(tile, tiles_[it.second], tiles_[it.third]);
    if (tile.rows == 0 || it.prefix < 2) return false;
    if (it.code == 0x49 && it.prefix == 3 && !it.in_memory) {
      tile.data = {};
      return true;
    }
    if (it.code != 0x4B || !it.in_memory) return false;
    for (std::size_t row = 0; row < tile.rows; ++row) {
      auto* const at =
          reinterpret_cast<std::uint8_t*>(it.address + static_cast<long>(row) * it.stride);
      if (it.prefix == 3) {
        std::memcpy(tile.data[row].data(), at, tile.bytes);
      } else {
        std::memcpy(at, tile.data[row].data(), tile.bytes);
      }
    }
    return true;
  }

  static bool configure(const std::uint8_t* given) {
    const auto is_zero = [given](int begin, int end) {
      return std::all_of(given + begin, given + end, [](int byte) { return byte == 0; });
    };
    if (given[0] != 1 || !is_zero(1, 16) || !is_zero(32, 48) || !is_zero(56, 64)) return false;
    for (std::size_t i = 0; i < tiles_.size(); ++i) {
      tiles_[i] = {};
      tiles_[i].rows = given[48 + i];
      tiles_[i].bytes = given[16 + 2 * i] + std::size_t{256} * given[17 + 2 * i];
      if (tiles_[i].rows > 16 || tiles_[i].bytes > 64) return false;
    }
    return true;
  }

  static float without_denormals(float value) {
    return std::abs(value) < FLT_MIN ? std::copysign(0.0F, value) : value;
  }

  /// The bf16 number `i` of a row.
  static float number(const EmulatedTile& tile, std::size_t row, std::size_t i) {
    const std::uint32_t bits = static_cast<std::uint32_t>(tile.data[row][2 * i]) << 16 |
                               static_cast<std::uint32_t>(tile.data[row][2 * i + 1]) << 24;
    float value = 0;
    std::memcpy(&value, &bits, sizeof(value));
    return without_denormals(value);
  }

  /// Even and odd numbers have sums of their own, which are added at the end.
  static bool multiply(EmulatedTile& sums, const EmulatedTile& left, const EmulatedTile& right) {
    if (&sums == &left || &sums == &right || &left == &right || sums.rows == 0 ||
        sums.rows != left.rows || sums.bytes != right.bytes || left.bytes != 4 * right.rows)
      return false;
    float decoded[16][32] = {};  // not a std::array, whose indexing is a call in a test
    for (std::size_t k = 0; k < right.rows; ++k) {
      for (std::size_t i = 0; i < right.bytes / 2; ++i)
        decoded[k][i] = number(right, k, i);
    }
    for (std::size_t row = 0; row < sums.rows; ++row) {
      float parts[32] = {};
      for (std::size_t k = 0; k < right.rows; ++k) {
        const float factors[] = {number(left, row, 2 * k), number(left, row, 2 * k + 1)};
        // Products of two bf16 are exact in fp32, so each sum is rounded once.
        for (std::size_t i = 0; i < sums.bytes / 2; ++i)
          parts[i] = without_denormals(parts[i] + factors[i % 2] * decoded[k][i]);
      }
      for (std::size_t column = 0; column < sums.bytes / 4; ++column) {
        float sum = 0;
        std::memcpy(&sum, &sums.data[row][4 * column], sizeof(sum));
        sum = without_denormals(sum + without_denormals(parts[2 * column] + parts[2 * column + 1]));
        std::memcpy(&sums.data[row][4 * column], &sum, sizeof(sum));
      }
    }
    return true;
  }

  static inline std::array<EmulatedTile, 8> tiles_;
  struct sigaction before_{};
  bool is_emulated_;
};

}  // namespace teson::graph
