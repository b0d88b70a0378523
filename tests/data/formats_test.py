"""Data sets are read as they are published, and what is wrong with one is named."""

import csv
import gzip
import io
import itertools
import json
import struct

import harness
import pytest
from harness import SOURCE
from preparing import documents, job, need, prepare, refusal, says, teson, turns, write_lines

pytestmark = [pytest.mark.slow, pytest.mark.one_process]

pyarrow, parquet, tokenizers = map(need, ("pyarrow", "pyarrow.parquet", "tokenizers"))

TEXTS = ['Café, "the lamp";\nsecond line', "灯台\tboat", "007"]
END = "<|endoftext|>"
SHORT = {"batch.sequence_length": 1}


def decoder(case):
    tokenizer = tokenizers.Tokenizer.from_file(str(case.folder / "runs/run/data/tokenizer.json"))
    return lambda ids: tokenizer.decode(list(ids), skip_special_tokens=False)


def stored(case, split="train"):
    """The ids in a token shard without masks, by docs/formats/tokens.md."""
    data = (case.folder / f"runs/run/data/{split}-00000.tokens").read_bytes()
    width, count = struct.unpack_from("<IQ", data, 12)
    return list(struct.unpack_from(f"<{count}{'H' if width == 2 else 'I'}", data, 80))


def stored_texts(case, split="train"):
    return decoder(case)(stored(case, split)).split(END)[:-1]


def shown(case, rows):
    """Each document with its learned parts in brackets."""
    decode, texts = decoder(case), []
    for ids, labels in documents(rows):
        runs = itertools.groupby(zip(ids, labels), lambda pair: pair[1] >= 0)
        texts.append(
            "".join(("⟦{}⟧" if on else "{}").format(decode(t for t, _ in run)) for on, run in runs)
        )
    return sorted(texts)


def chatml(*messages):
    return END + "".join(
        f"<|im_start|>{role}\n{text}<|im_end|>{'⟧' * text.startswith('⟦')}\n"
        for role, text in messages
    )


def containers(records):
    """The same records as files of every kind."""

    def table(write):
        sink = io.BytesIO()
        write(pyarrow.Table.from_pylist(records), sink)
        return sink.getvalue()

    def arrow(data, sink):
        with pyarrow.ipc.new_stream(sink, data.schema) as writer:
            writer.write_table(data)

    def sheet(delimiter):
        out = io.StringIO()
        rows = [[v if isinstance(v, str) else json.dumps(v) for v in r.values()] for r in records]
        csv.writer(out, delimiter=delimiter).writerows([[k.title() for k in records[0]], *rows])
        return out.getvalue()

    lines = "".join(json.dumps(record) + "\r\n" for record in records)
    return {
        "c4.json.gz": gzip.compress(lines.encode()),
        "UPPER.JSONL": lines.encode("utf-8-sig"),
        "lines.txt": lines.encode(),
        "lines.bin": lines.encode(),
        "lines.zst": pyarrow.compress(lines.encode(), "zstd", asbytes=True),
        "wide.jsonl": lines.encode("utf-16"),
        "array.json": json.dumps(records, indent=2).encode(),
        "array": json.dumps(records).encode(),
        "pretty.jsonl": "\n".join(json.dumps(record, indent=1) for record in records).encode(),
        "wrapped.json": json.dumps({"version": 1, "data": records}).encode(),
        "a.parquet": table(parquet.write_table),
        "a.arrow": table(arrow),
        "a.csv": sheet(",").encode(),
        "excel.csv": ("Export;\r\n;\r\n" + sheet(";") + ";\r\n").encode("utf-8-sig"),
        "excel.txt": sheet("\t").encode("utf-16"),
    }


def test_text_is_read_from_every_container(case):
    for name, data in containers([{"url": "u", "text": text} for text in TEXTS]).items():
        (case.folder / name).write_bytes(data)
        says(prepare(case, name, SHORT)[1], "3 × text in 'text'")
        assert stored_texts(case) == TEXTS, (name, stored_texts(case))


def test_conversations_are_read_from_every_container(case):
    expected = sorted(chatml(("user", "q"), ("assistant", f"⟦{text}")) for text in TEXTS)
    for name, data in containers([{"id": "1", "messages": turns("q", t)} for t in TEXTS]).items():
        (case.folder / name).write_bytes(data)
        found = shown(case, prepare(case, name)[0])
        assert found == expected, (name, found)


def test_each_instance_of_self_instruct_gets_the_instruction(case):
    words = [{"input": "cat", "output": "chat"}, {"input": "dog", "output": "chien"}]
    records = [
        {"instruction": "Translate.", "instances": words},
        {"id": 7, "instruction": "Name a planet.", "instances": [{"input": "", "output": "Mars"}]},
    ]
    corpus = write_lines(case.folder / "instances.jsonl", records)
    pairs = {"Translate.\n\ncat": "chat", "Translate.\n\ndog": "chien", "Name a planet.": "Mars"}
    expected = [chatml(("user", q), ("assistant", f"⟦{a}")) for q, a in pairs.items()]
    rows, said = prepare(case, corpus)
    assert shown(case, rows) == sorted(expected)
    says(said, "3 × Alpaca instructions", "not 'id' beside it", "data.ignore_fields")


def test_every_form_of_record_is_recognised(case):
    system, question, answer = ("system", "s"), ("user", "q"), ("assistant", "⟦a")
    call = {"id": "1", "function": {"name": "f", "arguments": '{"x": 1}'}}
    called = ("assistant", '⟦<tool_call>\n{"name": "f", "arguments": {"x": 1}}\n</tool_call>')
    with_tools = chatml(
        ("system", '<tools>\n{"name": "f"}\n</tools>'), question, called, ("tool", "3"), answer
    )

    def shared(**values):
        return [{"from": role, "value": value} for role, value in values.items()]

    def answered(**fields):
        return [*turns("q"), {"role": "assistant", **fields}]

    result = [{"role": "tool", "tool_call_id": "1", "content": "3"}, turns("q", "a")[1]]
    shared_call = shared(
        human="q", function_call='{"name":"f","arguments":{"x":1}}', observation="3", gpt="a"
    )
    cases = [
        (
            {"conversations": shared(system="s", human="q", gpt="a")},
            chatml(system, question, answer),
        ),
        ({"instruction": "q", "input": "", "output": "a"}, chatml(question, answer)),
        ({"instruction": "q", "input": "i", "output": "a"}, chatml(("user", "q\n\ni"), answer)),
        (
            {"question": "q", "response": "a", "system_prompt": "s"},
            chatml(system, question, answer),
        ),
        ({"query": "q", "answer": "a", "history": [["q", "a"]]}, chatml(*[question, answer] * 2)),
        ({"conversation": [{"input": "q", "output": "a"}] * 2}, chatml(*[question, answer] * 2)),
        ({"prompt": "q", "input": float("nan"), "output": "a"}, chatml(question, answer)),
        ({"prompt": "p", "question": "q", "answer": "a"}, chatml(("user", "p\n\nq"), answer)),
        ({"prompt": "q", "completion": " a"}, f"{END}q⟦ a{END}⟧"),
        (
            {"prompt": turns("q", "x", "q"), "completion": turns("q", "a")[1:]},
            chatml(question, ("assistant", "x"), question, answer),
        ),
        ({"messages": json.dumps(turns("q", "a"))}, chatml(question, answer)),
        ({"dialog": turns("q", [{"type": "text", "text": "a"}])}, chatml(question, answer)),
        (turns("q", "a"), chatml(question, answer)),
        ({"messages": turns("q", "a", "q", "a")[1:]}, chatml(answer, question, answer)),
        (
            {"messages": [{"role": "developer", "content": "s"}, *turns("q", "a")]},
            chatml(system, question, answer),
        ),
        (
            {"messages": turns("q", "    y\n    z\n")},
            chatml(question, ("assistant", "⟦    y\n    z\n")),
        ),
        (
            {"system": "s", "messages": answered(content="a", reasoning_content="r")},
            chatml(system, question, ("assistant", "⟦<think>\nr\n</think>\na")),
        ),
        (
            {
                "tools": [{"name": "f"}],
                "messages": answered(content=None, tool_calls=[call]) + result,
            },
            with_tools,
        ),
        ({"tools": '[{"name": "f"}]', "conversations": shared_call}, with_tools),
    ]
    records = [{"text": "The lamp"}] + [record for record, _ in cases]
    corpus = write_lines(case.folder / "all.jsonl", records)
    rows, said = prepare(case, corpus, {"data.keep_duplicates": True, "data.vocabulary": 259})
    expected = sorted([f"T⟦he lamp{END}⟧", *(text for _, text in cases)])
    assert shown(case, rows) == expected, set(shown(case, rows)) ^ set(expected)
    says(said, "2 × ShareGPT conversations", "2 × Alpaca instructions", "1 × text")
    assert "warning" not in said, said
    (case.folder / "flan.csv").write_text("Inputs,Targets\nq,a\n")
    rows, _ = prepare(case, "flan.csv", {"data.text_field": "inputs -> targets"})
    assert shown(case, rows) == [chatml(question, answer)]


def test_a_downloaded_folder_gives_its_training_split(case):
    folder = case.folder / "set"
    (folder / "data").mkdir(parents=True)
    (folder / "README.md").write_text("# A data set")
    (folder / "dataset_infos.json").write_text('{"features": {"text": "string"}}')
    (folder / "stats.json").write_text('{"rows": 3}')
    for split, texts in {"train": ["a", "b", "a"], "test": ["t", "b"]}.items():
        parquet.write_table(pyarrow.table({"text": texts}), case.folder / split)
        (folder / f"data/{split}-00000-of-00001.parquet").symlink_to(case.folder / split)
    unique = {**SHORT, "data.keep_duplicates": False}
    says(prepare(case, "set", unique)[1], "3 skipped", "split left out", "1 document left out")
    assert stored_texts(case) == ["a", "b"]
    both = {**SHORT, "data.validation": "set", "data.keep_duplicates": True}
    says(prepare(case, "set", both)[1], "validation document is also in the training data")
    assert (stored_texts(case), stored_texts(case, "validation")) == (["a", "b", "a"], ["t", "b"])
    says(refusal(case, "test", {"data.validation": "test"}), "nothing is left to train on")
    (folder / "catalog.csv").write_text("id,title\n" + "1,a title\n" * 10_000)
    write_lines(folder / "web-dev-articles-0.json", [{"text": "w"}])
    prepare(case, "set", SHORT)
    assert stored_texts(case) == ["a", "b", "a", "w"]
    (folder / "web-dev-articles-1.json").write_text("<html>Too many requests</html>")
    says(refusal(case, "set"), "web-dev-articles-1.json' line 1")


def test_token_files_are_read_at_their_width(case):
    settings = {**SHORT, "data.tokenizer": str(SOURCE / "tests/tokenizers/cases/gpt2.json")}
    added = json.loads((SOURCE / "tests/tokenizers/cases/gpt2.json").read_text())["added_tokens"]
    ids, end = list(range(40, 52)), added[0]["id"]
    for letter, code in (("H", 8), ("i", 4), ("q", 5)):
        width, name = struct.calcsize(letter), case.folder / f"m{code}"
        for path in (f"{name}.bin", f"{name}_alone.bin"):
            (case.folder / path).write_bytes(struct.pack(f"<12{letter}", *ids))
        prepare(case, f"{name}_alone.bin", settings)
        assert stored(case) == [*ids, end]
        # Three sequences in two documents.
        index = b"MMIDIDX\0\0" + struct.pack("<QBQQ3i", 1, code, 3, 3, 2, 3, 7)
        index += struct.pack("<6q", 0, 2 * width, 5 * width, 0, 2, 3)
        name.with_suffix(".idx").write_bytes(index)
        for corpus in (name, f"{name}.*"):
            prepare(case, str(corpus), settings)
            assert stored(case) == [*ids[:5], end, *ids[5:], end]
    (case.folder / "m5.bin").write_bytes(struct.pack("<11q", *ids[:11]))
    says(refusal(case, "m5.bin", settings), "fewer tokens than its .idx lists")
    (case.folder / "m5.idx").write_bytes(index[:-1])
    says(refusal(case, "m5.bin", settings), "m5.idx", "cut short")


def test_what_the_user_may_not_mean_gets_a_warning(case):
    for name, text, warning in [
        ("stories.txt", f"one\n{END}\ntwo\n{END}\n", "data.parse_special_tokens"),
        ("a.jsonl", '{"text": "<|im_start|>user"}', "'<|im_start|>' is learned as ordinary text"),
        ("b.jsonl", '{"text": "t", "instruction": "q", "output": "a"}', "data.ignore_fields"),
        ("d.txt", "id,body\n1,a\n2,b\n3,c\n", "looks like structured data"),
        ("e.md", '{"title": "A book"}\nOnce upon a time', "looks like structured data"),
        ("f.jsonl", json.dumps({"text": '{"messages": []}'}), "looks like JSON"),
        ("test.jsonl", '{"text": "t"}', "named like a test or validation split"),
        ("c.txt", '# export\n{"text": "a"}\n', "looks like structured data"),
    ]:
        (case.folder / name).write_text(text)
        says(prepare(case, name, SHORT)[1], "warning: ", name, warning)
    prepare(case, "stories.txt", {**SHORT, "data.parse_special_tokens": True})
    assert stored_texts(case) == ["one", "two"]


def test_prose_is_not_taken_for_records_and_needs_no_python(case):
    texts = ["[1] A note", "{{Infobox}}", "Text, she said, is all", '["Hi," he said] and left']
    for number, text in enumerate(texts):
        (case.folder / f"{number}.txt").write_text(text)
    write_lines(case.folder / "9.txt", [{"text": "a record"}])
    without = {**SHORT, "model.python": "no-such-python"}
    assert "warning" not in prepare(case, "*.txt", without)[1]
    assert stored_texts(case) == [*texts, "a record"]
    corpus = write_lines(case.folder / "chat.jsonl", [turns("q", "a")])
    says(refusal(case, corpus, without), "'no-such-python' cannot be started", "model.python")


def test_bad_input_is_refused_with_file_and_line(case):
    good = json.dumps({"messages": turns("q", "a")}) + "\n"
    deep = '{"text": ' + "[" * 100_000 + "]" * 100_000 + "}"
    long = "a" * (65 << 20)
    for name, data, *parts in [
        ("a.jsonl", '{"text": "a"}\n' + deep, "line 2", "limit of 100 levels"),
        ("b.jsonl", good + deep, "line 2", "limit of 100 levels"),
        ("c.json", f'[\n{{"text": "{long}"}}]', "line 2", "longer than"),
        ("d.csv", f"text\na\n{long}", "line 3", "longer than"),
        ("e.jsonl", good + good[:30], "line 2", "expected valid JSON"),
        ("f.json", "[" + good, "line 2", "the end of the file"),
        ("g.jsonl", good + good.replace("user", "robot"), "line 2", "'role'", "robot"),
        ("h.jsonl", good.replace('"a"', '"a", "weight": 0.5'), "line 1", "'weight' of 0 or 1"),
        ("i.jsonl", good.replace('"q"', '[{"type": "image_url"}]'), "line 1", "image_url"),
        ("u.jsonl", good.replace('"q"', '[{"type": "image_url", "value": "a.png"}]'), "image_url"),
        ("v.jsonl", good.replace('"q"', '[{"type": "text"}]'), "line 1", "'text' or 'value'"),
        ("j.jsonl", good.replace('"q"', r'"\udcfb"'), "line 1", "UTF-8"),
        ("k.jsonl", '{"title": "t", "body": "b"}', "'title', 'body'", "data.text_field"),
        ("l.csv", "prompt,response\nq,a\nq,a, and b\n", "line 3", "expected 2 cells, found 3"),
        ("m.csv", 'text\n"open\nmore\n', "line 2", "expected valid CSV"),
        ("n.csv", "text\ncafé\n", "line 2", "UTF-8"),
        ("o.parquet", "PAR1\0cut", "damaged"),
        ("p.parquet", "version https://git-lfs.github.com/spec/v1\n", "git lfs pull"),
        ("s.csv", "body,kind\nfirst,text\nsecond,image\n", "expected a header"),
        ("t.jsonl", '{"question": "q", "answers": [{"text": "a"}]}', "'question', 'answers'"),
        ("q.jsonl", json.dumps(turns("q")), "nothing to learn"),
    ]:
        (case.folder / name).write_bytes(data.encode("latin-1"))
        says(refusal(case, name), name, *parts)
    corpus = write_lines(case.folder / "r.jsonl", [{"text": "t", "body": "b"}])
    says(refusal(case, corpus, {"data.text_field": "bdy"}), "'bdy'", "data.text_field")


def test_too_little_memory_is_an_error_with_advice(case):
    if harness.SANITIZED:
        pytest.skip("a sanitizer needs all of the address space")
    corpus = write_lines(case.folder / "a.jsonl", [{"text": "lamp boat " * 6_000_000}])
    for megabytes in range(80, 260, 30):
        limit = ["prlimit", f"--as={megabytes << 20}"]
        done = teson(case, "prepare", job(case, {"data.corpus": corpus}), status=None, prefix=limit)
        if done.returncode != 127:  # too little to load the program
            assert done.returncode == 1, (megabytes, done)
            says(done.stderr, "ulimit -v unlimited")


def test_conversations_that_do_not_fit_are_counted(case):
    # Without merges, the template adds 22 tokens.
    records = [turns("q" * q, "a" * a) for q, a in ((4, 5), (4, 50), (50, 5))]
    settings = {"data.vocabulary": 259, "batch.sequence_length": 30}
    rows, said = prepare(case, write_lines(case.folder / "a.jsonl", records), settings)
    whole = chatml(("user", "qqqq"), ("assistant", "⟦aaaaa"))
    assert shown(case, rows) == [whole, whole.partition("⟦")[0] + "⟦aaaaaaa⟧"], shown(case, rows)
    says(said, "2 of 3 training conversations", "1 truncated, 1 left out", "= 76 fits all")
    says(refusal(case, "a.jsonl", SHORT), "raise batch.sequence_length", "3 of 3")


def test_json_in_a_table_is_parsed_at_any_depth(case):
    text, fields, items = pyarrow.json_(), pyarrow.struct, pyarrow.list_
    function = fields({"name": pyarrow.string(), "parameters": fields({"properties": text})})
    schema = pyarrow.schema(
        {"messages": items(text), "tools": items(fields({"function": function}))}
    )
    messages, properties = turns("q", "a"), {"ship": {"type": "string", "default": None}}
    messages[1]["reasoning_content"] = "r"

    def record(encode):
        tool = {"function": {"name": "f", "parameters": {"properties": encode(properties)}}}
        return {"messages": list(map(encode, messages)), "tools": [tool]}

    def save(row):
        table = pyarrow.Table.from_pylist([row]).cast(schema)
        parquet.write_table(table, case.folder / "a.parquet")
        with pyarrow.ipc.new_stream(case.folder / "a.arrow", schema) as writer:
            writer.write_table(table)

    save(record(json.dumps))
    expected, _ = prepare(case, write_lines(case.folder / "a.jsonl", [record(lambda x: x)]))
    says(decoder(case)(expected[0]["input_ids"]), json.dumps({"properties": properties}))
    for name in ("a.parquet", "a.arrow"):
        assert prepare(case, name)[0] == expected, name
    save({**record(json.dumps), "messages": ["{"]})
    says(refusal(case, "a.arrow"), "a.arrow' row 1", "expected valid JSON")


def test_a_record_that_would_lose_its_meaning_is_refused(case):
    chat = {"messages": turns("q", "a")}
    records = [
        {"text": "Question? Answer.", "input_ids": [1, 2], "labels": [-100, 2], "id": 1},
        {**chat, "chosen": "good", "rejected": "bad"},
        {**chat, "kto_tag": False},
        {**chat, "images": ["a.png"]},
        {"question": "Which is a planet?", "choices": ["Sun", "Mars"], "answer": 1},
        {"prompt": "Two and two are", "completion": " five.", "label": False},
        {"passage": "The shop closed in May.", "question": "Is it open?", "answer": "No"},
        {"材料": "这家商店五月已经关门了。", "question": "Is it open?", "answer": "No"},
    ]
    lost = ["input_ids labels", "chosen rejected", "kto_tag", "images"]
    lost += ["choices", "label", "passage", "材料"]
    for record, names in zip(records, lost, strict=True):
        said = refusal(case, write_lines(case.folder / "a.jsonl", [chat, record]), {})
        says(said, "line 2", "data.ignore_fields", *(f"'{name}'" for name in names.split()))
    corpus = write_lines(case.folder / "a.jsonl", records)
    ignored = {"data.ignore_fields": " ".join(lost).split()}
    assert "warning" not in prepare(case, corpus, ignored)[1]


def test_a_new_run_does_not_take_over_a_shared_corpus_with_lossy_records(case):
    record = {"question": "Which is a planet?", "choices": ["Sun", "Mars"], "answer": 1}
    records = [record | {"question": f"{n}: which is a planet?"} for n in range(50)]
    corpus = write_lines(case.folder / "a.jsonl", records)
    shared = {"data.prepared": str(case.folder / "shared")}
    (begun := case.folder / "runs/run/metrics.jsonl").parent.mkdir(parents=True)
    begun.write_text("{}\n")
    assert "warning" in prepare(case, corpus, shared)[1]
    begun.unlink()
    says(refusal(case, corpus, shared), "'choices' would not be learned")


def test_fields_that_only_describe_a_record_are_left_out(case):
    question = "What is the capital of France?"
    record = {"messages": turns(question, "Paris"), "prompt": question, "id": "7f3a", "score": 4.5}
    record |= {"category": "open qa", "url": "https://example.org/a/b?c=d", "tags": ["geo", "eu"]}
    said = prepare(case, write_lines(case.folder / "a.jsonl", [record]), {})[1]
    assert "warning" not in said and "not used: 'prompt', 'id'" in said, said


def test_a_table_in_another_encoding_is_refused_without_a_guess(case):
    (case.folder / "a.csv").write_bytes("question,answer\n仓库在哪里,北京\n".encode("gbk"))
    said = refusal(case, "a.csv", {})
    says(said, "UTF-8", "its own encoding")
    assert "1252" not in said, said


def test_duplicates_and_long_conversations_stay_and_the_run_resumes(case):
    long = "".join(f"word{number} " for number in range(60))
    records = [turns("Heads or tails?", "Heads")] * 3 + [turns(long, "Nothing was decided.")]
    write_lines(case.folder / "a.jsonl", records)
    (case.folder / "job.toml").write_text(
        '[data]\ncorpus = "a.jsonl"\nvalidation_fraction = 0\nvocabulary = 260\n'
        "[batch]\nlanes = 2\nsequences = 1\n[train]\nevaluate_batches = 0\n"
    )
    shown_rows = teson(case, "prepare", "job.toml", "--show", "9").stdout
    assert shown_rows.count("⟦Heads") == 3 and "⟦Nothing was decided." in shown_rows, shown_rows
    for steps in (1, 2):
        said = teson(case, "train", "job.toml", "--run-dir=run", f"--steps={steps}").stderr
        assert "0 too long" in said, said
    says(said, "resumed from step 1")
    cut = teson(case, "prepare", "job.toml", "--set=batch.sequence_length=64").stdout
    says(cut, "1 too long")


def test_samples_are_shown_with_their_targets(case):
    corpus = write_lines(case.folder / "a.jsonl", [turns("q\x1b", "é"), turns("q", "a")])
    path = job(case, {"data.corpus": corpus, "data.vocabulary": 259, "batch.sequence_length": 59})
    first = "‹<|endoftext|>›‹<|im_start|>›user\nq␛‹<|im_end|>›\n"
    first += "‹<|im_start|>›assistant\n⟦é‹<|im_end|>›⟧\n"
    second = first.replace("␛", "").replace("é", "a")
    says(
        teson(case, "prepare", path, "--show", 1).stdout,
        f"5 of 59 tokens carry ⟦loss⟧\n{first}--- next document\n{second}--- padding: 10\n",
    )
