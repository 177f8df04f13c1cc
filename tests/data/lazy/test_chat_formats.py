"""A chat gets the tokens and the labels that TRL gives it, in each format and under each template, or else a refusal."""

import json
from importlib.resources import files

import pytest

import hansa as hs
from hansa.errors import DataError

pytestmark = [pytest.mark.slow, pytest.mark.essential]

TEMPLATES = """cohere cohere2 deepseek_r1_distill deepseekv3 gemma gemma3 gemma4 glm4moe glm5 gptoss lfm2 llama3 llama3_1 llama3_2
    mistral mistral_nemo olmo3_instruct phi3 phi3_5 phi4 phi4_mini qwen2_5 qwen3 qwen3_5_think qwen3_6 qwen3_coder smollm2
    smollm3""".split()  # noqa: SIM905


def say(role, content, **fields):
    return {"role": role, "content": content, **fields}


SYSTEM = say("system", "Be brief")
ASK = say("user", "Where is parcel 7?")
ANSWER = say("assistant", "Yes")
ASK_AGAIN = say("user", "Yes, and when?")
LAST = say("assistant", "On Monday")
FUNCTION = {"name": "track", "description": "Find it", "parameters": {"type": "object", "properties": {}}}
TOOLS = [{"type": "function", "function": FUNCTION}]
INVOCATION = {"name": "track", "arguments": {"parcel": 7}}
AS_TEXT = {"name": "track", "arguments": '{"parcel": 7}'}
CALL = say("assistant", "", tool_calls=[{"type": "function", "function": INVOCATION}])
RESULT = say("tool", "depot")
REASONED = say("assistant", "Yes", reasoning_content="Look it up", thinking="Look it up", reasoning="Look it up")

PAIR = {"messages": [ASK, ANSWER]}
TURNS = {"messages": [ASK, ANSWER, ASK_AGAIN, LAST]}
WITH_SYSTEM = {"messages": [SYSTEM, ASK, ANSWER]}
WITH_TOOLS = {"messages": [ASK, CALL, RESULT, LAST], "tools": TOOLS}
COMPLETION = {"prompt": [ASK, ANSWER, ASK_AGAIN], "completion": [LAST]}
ALPACA = {"instruction": ASK["content"], "output": "Yes"}
SHAREGPT = [{"from": "human", "value": ASK["content"]}, {"from": "gpt", "value": "Yes"}]

FORMS = {
    "messages": (PAIR, PAIR),
    "turns": (TURNS, TURNS),
    "system": (WITH_SYSTEM, WITH_SYSTEM),
    "last word by the user": ({"messages": [ASK, ANSWER, ASK_AGAIN]},) * 2,
    "messages as text": ({"messages": json.dumps([ASK, ANSWER])}, PAIR),
    "text parts": ({"messages": [say("user", [{"type": "text", "text": ASK["content"]}]), ANSWER]}, PAIR),
    "null fields": ({"messages": [{**ASK, "tool_calls": None, "name": None}, ANSWER], "tools": None}, PAIR),
    "role model": ({"messages": [ASK, say("Model", "Yes")]}, PAIR),
    "sharegpt": ({"conversations": SHAREGPT}, PAIR),
    "sharegpt with system": ({"conversations": SHAREGPT, "system": "Be brief"}, WITH_SYSTEM),
    "repeated prompt": ({**PAIR, "prompt": ASK["content"]}, PAIR),
    "system as parts": ({**PAIR, "system": [{"type": "text", "text": "Be brief"}]}, WITH_SYSTEM),
    "alpaca from pandas": ({**ALPACA, "input": float("nan")}, PAIR),
    "instruction and question": (
        {**ALPACA, "question": "Now"},
        {"messages": [say("user", "Where is parcel 7?\n\nNow"), ANSWER]},
    ),
    "completion as text": ({key: json.dumps(value) for key, value in COMPLETION.items()}, COMPLETION),
    "alpaca": ({**ALPACA, "input": ""}, PAIR),
    "alpaca with input": ({**ALPACA, "input": "Now"}, {"messages": [say("user", "Where is parcel 7?\n\nNow"), ANSWER]}),
    "history": ({"instruction": "Yes, and when?", "output": "On Monday", "history": [[ASK["content"], "Yes"]]}, TURNS),
    "system_prompt": ({"question": ASK["content"], "response": "Yes", "system_prompt": "Be brief"}, WITH_SYSTEM),
    "good verdict": ({"prompt": ASK["content"], "completion": "Yes", "label": True}, PAIR),
    "completion": (COMPLETION, COMPLETION),
    "weight": ({"messages": [ASK, {**ANSWER, "weight": 0}, ASK_AGAIN, {**LAST, "weight": 1}]}, COMPLETION),
    "tools": (WITH_TOOLS, WITH_TOOLS),
    "tools as OpenAI saves them": (
        {"messages": [ASK, say("assistant", None, tool_calls=[{"function": AS_TEXT}]), RESULT, LAST], "tools": TOOLS},
        WITH_TOOLS,
    ),
    "functions": (
        {
            "messages": [ASK, say("assistant", None, function_call=AS_TEXT), say("function", "depot"), LAST],
            "functions": [FUNCTION],
        },
        WITH_TOOLS,
    ),
    "sharegpt with tools": (
        {
            "conversations": [
                SHAREGPT[0],
                {"from": "function_call", "value": json.dumps(INVOCATION)},
                {"from": "observation", "value": "depot"},
                {"from": "gpt", "value": "On Monday"},
            ],
            "tools": json.dumps([FUNCTION]),
        },
        WITH_TOOLS,
    ),
    "reasoning": ({"messages": [ASK, {**ANSWER, "reasoning_content": "Look it up"}]}, {"messages": [ASK, REASONED]}),
    "reasoning as a field": ({**ALPACA, "reasoning": "Look it up"}, {"messages": [ASK, REASONED]}),
    "reasoning in tags": ({"messages": [ASK, say("assistant", "<think>Look it up</think>Yes")]},) * 2,
    "options": ({**PAIR, "chat_template_kwargs": {"enable_thinking": False}},) * 2,
}
"""Each form of a record, with the same record in TRL's form."""


def make_tokenizer(template):
    """Return a tokenizer with a token for each byte, so that no difference in the text can hide."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    backend = Tokenizer(models.BPE({character: index for index, character in enumerate(alphabet)}, []))
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    backend.decoder = decoders.ByteLevel()
    return PreTrainedTokenizerFast(tokenizer_object=backend, bos_token="<s>", eos_token="</s>", chat_template=template)


def read_template(name):
    return (files("trl") / "chat_templates" / f"{name}.jinja").read_text(encoding="utf-8")


def encode(folder, tokenizer, record):
    path = folder / "chats.jsonl"
    path.write_text(json.dumps(record))
    sample = hs.data.load(f"text:{path}", tokenizer=tokenizer).train.open()[0]
    return sample["input_ids"], sample["labels"]


def encode_with_trl(tokenizer, record):
    """Return the tokens and labels of ``SFTTrainer`` with ``assistant_only_loss``; None if the template rejects the record."""
    from trl.chat_template_utils import get_training_chat_template
    from trl.data_utils import common_prefix_length

    options = {
        "chat_template": get_training_chat_template(tokenizer, require_prefix_preservation=False),
        "tools": record.get("tools"),
        **record.get("chat_template_kwargs", {}),
    }
    messages = record.get("messages") or record["prompt"] + record["completion"]
    try:
        chat = tokenizer.apply_chat_template(messages, return_assistant_tokens_mask=True, **options)
    except Exception:
        return None

    ids, mask = chat["input_ids"], chat["assistant_masks"]
    if "prompt" in record:
        prompt = tokenizer.apply_chat_template(record["prompt"], add_generation_prompt=True, **options)["input_ids"]
        start = common_prefix_length(prompt, ids)
        mask[:start] = [0] * start
    return ids, [token if is_marked else -100 for token, is_marked in zip(ids, mask, strict=True)]


def loses_something(text, record):
    written = json.dumps(record)
    parts = ("Be brief", "Where is parcel", "On Monday", "Look it up", "Find it", "depot")
    lacks_call = "tool_calls" in written and text.count("parcel") < 2
    return lacks_call or any(part in written and part not in text for part in parts)


@pytest.mark.parametrize("template", TEMPLATES)
def test_every_form_has_trls_labels_unless_trl_would_lose_a_part(tmp_path, template):
    tokenizer = make_tokenizer(read_template(template))

    for name, (record, as_trl) in FORMS.items():
        expected = encode_with_trl(tokenizer, as_trl)
        if expected is None or loses_something(tokenizer.decode(expected[0]), as_trl):
            assert name not in ("messages", "turns")
            with pytest.raises(DataError, match=r"line 1: the base's chat template (leaves out|rejects)"):
                encode(tmp_path, tokenizer, record)
        else:
            assert encode(tmp_path, tokenizer, record) == expected, name


@pytest.mark.parametrize(
    ("record", "cause"),
    [
        ({"prompt": "Hi", "completion": "Go away", "label": False}, "'label' is false"),
        ({**PAIR, "kto_tag": False}, "'kto_tag' is false"),
        ({"prompt": "Hi", "chosen": "Hello", "rejected": "Go away"}, "response=chosen"),
        ({**PAIR, "rejected": "Go away"}, "'rejected' belongs to a preference pair"),
        ({**PAIR, "context": "It left on Friday"}, "'context' beside 'messages'"),
        ({**ALPACA, "output": float("nan")}, "'output' is missing"),
        ({"messages": [say("user", "Hi \ud83d"), ANSWER]}, "half of a character"),
        ({**PAIR, "images": ["parcel.png"]}, "'images' would not reach"),
        ({"messages": [say("user", [{"type": "image_url", "image_url": "a.png"}]), ANSWER]}, "type 'image_url'"),
        ({"messages": [ASK, say("agent", "Wait"), ANSWER]}, "role 'agent'"),
        ({"messages": [ASK, say("assistant", "")]}, "has no content"),
        ({"messages": [say("user", None), ANSWER]}, "has no content"),
        ({"messages": [{"role": "user", "text": "Hi"}, ANSWER]}, "has no content"),
        ({"messages": [ASK, ANSWER, ASK_AGAIN, {**LAST, "weight": 0}]}, "weight 0"),
        ({"messages": [ASK, say("assistant", "", function_call={"name": "track", "arguments": "{7"})]}, "'arguments'"),
    ],
)
def test_record_that_cannot_be_followed_is_refused_by_name(tmp_path, record, cause):
    with pytest.raises(DataError, match=cause):
        encode(tmp_path, make_tokenizer(read_template("qwen2_5")), record)


def test_unknown_template_gets_the_labels_of_its_known_twin(tmp_path):
    known = make_tokenizer(read_template("smollm2"))
    unknown = make_tokenizer("{# changed #}" + read_template("smollm2"))

    assert encode(tmp_path, unknown, TURNS) == encode_with_trl(known, TURNS)


def test_unknown_template_that_rewrites_earlier_answers_is_refused(tmp_path):
    with pytest.raises(DataError, match="changes earlier messages"):
        encode(tmp_path, make_tokenizer("{# changed #}" + read_template("phi3_5")), TURNS)


def test_base_without_a_template_refuses_tools(tmp_path):
    with pytest.raises(DataError, match="leaves out the tool_calls"):
        encode(tmp_path, make_tokenizer(None), WITH_TOOLS)
