"""What carries loss in a conversation, and which tokens stop generation."""

from typing import Any

import pytest
from byte_model import PLAIN, manifest, masked, masked_with, save
from preparing import refusal, says, turns

pytestmark = [pytest.mark.slow, pytest.mark.one_process]

# As Gemma 4's: the results stand inside the model's turn, between its calls and its text.
RESULTS_INSIDE = (
    "{% for m in messages if m.role != 'tool' %}"
    "{{ m.role + ':' if loop.first or m.role != loop.previtem.role }}"
    "{% for call in m.tool_calls or [] %}{{ call.function.name }}<result>"
    "{% for r in m.tool_responses or messages | selectattr('role', '==', 'tool') %}"
    "({{ r.content | tojson }}){% endfor %}{% endfor %}"
    "{{ m.content }}{{ '<turn>' if not m.tool_calls }}{% endfor %}"
    "{{ 'assistant:' if add_generation_prompt and messages[-1].role == 'user' }}"
)
# As Inkling's: each part of an answer ends with one token, and the turn with another.
PARTS = (
    "{% for m in messages %}{{ m.role }}:"
    "{% for part in [m.reasoning_content, m.content] if part %}{{ part }}<part>{% endfor %}"
    "{% for call in m.tool_calls or [] %}{{ call.function.arguments | tojson }}<part>{% endfor %}"
    "{{ '<done>' if m.role == 'assistant' }}{% endfor %}{{ 'assistant:' * add_generation_prompt }}"
)
# As GLM's: the next role's token is the stop token.
ROLES = (
    "{% for m in messages %}<{{ m.role }}>{{ m.content }}"
    "{% for call in m.tool_calls or [] %}{{ call.function.arguments | tojson }}{% endfor %}"
    "{% endfor %}{{ '<assistant>' * add_generation_prompt }}"
)
ROLE_TOKENS = ["<eos>", "<user>", "<tool>"], ["<assistant>"]
# As gpt-oss's: only the last answer ends with the stop token.
LAST_ONLY = (
    "{% for m in messages %}{{ m.role }}:{{ m.content }}"
    "{{ '<return>' if loop.last and m.role == 'assistant' else '<end>' }}{% endfor %}"
    "{{ 'assistant:' * add_generation_prompt }}"
)
CALLS = [{"function": {"name": "f", "arguments": {"x": 1}}}]
NO_STOP = "without a stop token"


def calling(text: str, *results: Any, **fields: Any) -> list[Any]:
    call = {"role": "assistant", "content": text, "tool_calls": CALLS, **fields}
    after = [{"role": "tool", "content": result} for result in results]
    return [*turns("q"), call, *after]


def used_tool(text: str, *results: Any, **fields: Any) -> dict[str, Any]:
    return {"messages": [*calling(text, *results, **fields), {"role": "assistant", "content": "a"}]}


def test_results_inside_a_turn_are_not_learned(case):
    save(case, RESULTS_INSIDE, ["<turn>", "<result>"], [])
    records = [
        used_tool("", "R"),
        used_tool("Wait. ", "R", {"S": 1}),
        used_tool("Empty. ", ""),
        used_tool("Masked. ", "R", weight=0),
        used_tool("Native. ", tool_responses=[{"content": "R"}]),
    ]
    assert masked(case, records)[0] == {
        'user:q<turn>assistant:⟦f<result>⟧("R")⟦a<turn>⟧',
        'user:q<turn>assistant:⟦f<result>⟧("R")({"S": 1})⟦Wait. a<turn>⟧',
        'user:q<turn>assistant:⟦f<result>⟧("")⟦Empty. a<turn>⟧',
        'user:q<turn>assistant:f<result>("R")Masked. ⟦a<turn>⟧',
        'user:q<turn>assistant:⟦f<result>⟧("R")⟦Native. a<turn>⟧',
    }


def test_no_template_makes_other_messages_targets(case):
    marked = "{% for m in messages %}{% generation %}[{{ TEXT }}]{% endgeneration %}{% endfor %}"
    records = [{"messages": turns("QQ", "a"), "system": "SS"}, {"messages": turns("a", "a")}]
    # The second template reacts to any character that is added to a message.
    for text in ("m.content", "m.content[:2]"):
        save(case, marked.replace("TEXT", text), ["<eos>"], [])
        expected = {"[SS⟦][⟧QQ⟦][a]⟧", "[a⟦][a]⟧"}
        assert masked(case, records)[0] == expected, masked(case, records)[0]


def test_the_end_of_a_part_is_no_stop_token(case):
    records = [{"messages": calling("Wait.", reasoning_content="Hm.")}, turns("q", "a")]
    for stops, others in ((["<done>"], ["<part>"]), (["<eos>"], ["<part>", "<done>"])):
        save(case, PARTS, stops, others)
        assert masked(case, records)[0] == {
            'user:q<part>assistant:⟦Hm.<part>Wait.<part>{"x": 1}<part><done>⟧',
            "user:q<part>assistant:⟦a<part><done>⟧",
        }
        assert manifest(case)["stop_tokens"] == ["<done>"]


def test_the_last_answer_gets_the_stop_token_of_the_next_turn(case):
    save(case, ROLES, *ROLE_TOKENS)
    found, said = masked(case, [turns("q", "a", "r", "b"), calling("")])
    assert NO_STOP not in said, said
    assert found == {
        "<user>q<assistant>⟦a<user>⟧r<assistant>⟦b<user>⟧",
        '<user>q<assistant>⟦{"x": 1}<tool>⟧',
    }
    save(case, ROLES, ["<eos>"], ["<user>", "<assistant>"])
    says(masked(case, [turns("q", "a")])[1], NO_STOP)


def test_earlier_answers_may_end_with_another_token(case):
    save(case, LAST_ONLY, ["<return>"], ["<end>"])
    found, said = masked(case, [turns("q", "a", "r", "b")])
    assert found == {"user:q<end>assistant:⟦a<end>⟧user:r<end>assistant:⟦b<return>⟧"}, found
    assert NO_STOP not in said and manifest(case)["stop_tokens"] == ["<return>"], said


def test_a_frozen_head_gets_a_stop_token_that_it_knows(case):
    def chat(**more: Any) -> tuple[set[str], str]:
        lora = {"lora.rank": 4, "model.module": "model.py:make", "data.tokenizer": "model"}
        return masked_with(case, [turns("q", "a")], {**lora, **more})

    chatml = "<|im_start|>user\nq<|im_end|>\n<|im_start|>assistant\n⟦a<|im_end|>⟧\n"
    save(case, None, ["<|endoftext|>"], ["<|im_start|>", "<|im_end|>"])
    found, said = chat()
    assert found == {"### user\nq<|endoftext|>\n### assistant\n⟦a<|endoftext|>⟧\n"}, found
    assert "warning" not in said, said
    found, said = chat(**{"lora.modules_to_save": ["lm_head"]})
    assert found == {chatml} and "warning" not in said, (found, said)
    save(case, PLAIN.replace("eos_token", "'<|im_end|>'"), ["<|endoftext|>"], ["<|im_end|>"])
    says(chat()[1], "'<|im_end|>'", "lora.modules_to_save")
    save(case, None, ["<|im_end|>"], ["<|im_start|>"])
    assert chat()[0] == {chatml}


def test_all_tokens_may_carry_loss(case):
    save(case, LAST_ONLY, ["<return>"], ["<end>"])
    weighted = turns("q", "bad", "r", "b")
    weighted[1]["weight"] = 0
    records = [
        turns("q", "a"),
        weighted,
        {"prompt": turns("q", "a", "r"), "completion": turns("", "c")[1:]},
        {"prompt": "2+2=", "completion": "4"},
    ]
    # Nothing precedes a document's first token, so it is never a target.
    assert masked(case, records, assistant_only_loss=False, prepared="shared")[0] == {
        "u⟦ser:q<end>assistant:a<return>⟧",
        "u⟦ser:q<end>assistant:⟧bad<end>⟦user:r<end>assistant:b<return>⟧",
        "user:q<end>assistant:a<end>user:r<end>assistant:⟦c<return>⟧",
        "2+2=⟦4<return>⟧",
    }
    shared = {"data.tokenizer": "model", "data.prepared": "shared"}
    says(refusal(case, "chat.jsonl", shared), "another corpus", "data.assistant_only_loss")


def test_some_masks_equal_those_of_trl():
    import twins

    for name in ("gemma4_v10", "inkling", "glm4_7", "gptoss", "qwen3_5_nothink", "laguna"):
        twins.check(name)
