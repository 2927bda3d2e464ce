"""The valid inputs that the fuzzer starts from."""

import json

USER = {"role": "user", "content": "Is it high tide?"}
ASSISTANT = {"role": "assistant", "content": "Yes.", "reasoning_content": "7 m.", "weight": 1}
CALL = {"name": "tide", "arguments": {"port": "Hull"}}
SCHEMA = {
    "type": "object",
    "properties": {
        "port": {"type": "string", "enum": ["Hull"]},
        "days": {"anyOf": [{"type": "integer"}, {"type": "null"}]},
    },
}
TOOL = {"type": "function", "function": {"name": "tide", "parameters": SCHEMA}}

ROWS = [
    {"id": 1, "prompt": "Why?", "answer": "So.", "system": "Be brief.", "split_key": "a"},
    {"prompt": [USER], "chosen": [ASSISTANT], "rejected": "No.", "prefill": "Y"},
    {"prompt": "Why?", "completions": ["One.", "Two."], "labels": [True, False]},
    {"prompt": [USER], "reward_model": {"ground_truth": "1", "choices": ["a", "b"]}},
    {"prompt": "<|im_start|>user\nWhy?<|im_end|>\n<|im_start|>assistant\nSo.<|im_end|>"},
    {"text": "### Instruction:\nWhy?\n\n### Response:\nSo.", "finish_reason": "length"},
    {"instruction": "Add.", "input": "1, 2", "output": "3", "history": [["Hi", "Hello"]]},
    {"question": "Which?", "options": {"A": "This", "B": "That"}, "answer": "A"},
    {"question": "Which?", "choices": {"label": ["A", "B"], "text": ["x", "y"]}, "answer": 1},
    {"question": "Which?", "opa": "w", "opb": "x", "opc": "y", "opd": "z", "cop": 1},
    {"question": "Who?", "context": "Ann.", "answers": {"text": ["Ann"], "answer_start": [0]}},
    {"query": "Tide?", "answers": json.dumps([CALL]), "tools": json.dumps([TOOL])},
    {"conversations": [{"from": "human", "value": "Hi"}, {"from": "gpt", "value": "Hello"}]},
    {"conversation": [{"human": "Hi", "assistant": "Hello"}], "kto_tag": True},
    {"messages": repr([USER, ASSISTANT]), "chat_template_kwargs": {"enable_thinking": True}},
    {"messages": [USER, ASSISTANT], "loss_mask": [0, 1], "metadata": {"train_on_what": "all"}},
    {
        "messages": [
            {"role": "user", "content": [{"type": "text", "text": "Tide?"}]},
            {"role": "assistant", "tool_calls": [{"id": "1", "function": CALL}]},
            {"role": "tool", "tool_call_id": "1", "content": "7 m"},
            ASSISTANT,
        ],
        "tools": [TOOL],
    },
    {"input": {"messages": [USER]}, "preferred_output": [ASSISTANT]},
    {"context": [USER], "completions": [{"rank": 0, "completion": [ASSISTANT]}]},
    {"comparison": {"prompt_conversation": [USER], "completion_A": [ASSISTANT]}, "label": "A"},
    {
        "responses_create_params": {
            "input": [USER, {"type": "function_call", "name": "tide", "arguments": "{}"}],
            "instructions": "Be brief.",
            "reasoning": {"effort": "low"},
        },
        "response": {"status": "completed", "output": [{"type": "message", **ASSISTANT}]},
        "expected_answer": "Yes.",
        "reward": 1,
    },
]

TEXT_FILES = {
    "plain.csv": 'question,answer,split\nWhy?,"So, ""then""\nit is",train\nTotal,3\n',
    "titled.csv": "Quiz;\r\n;\r\nFrage;Antwort\r\nWer;Ich\r\nFrage;Antwort\r\n",
    "declared.csv": "sep=|\n# By: Ann\nprompt|n\nWhy?|1\n",
    "quotes.tsv": 'q\ta\n"Hi," he said.\t9" nail\n',
    "lines.jsonl": "".join(json.dumps(row) + "\n" for row in ROWS[:3]),
    "array.json": json.dumps(ROWS[:2], indent=1),
    "wrapped.json": json.dumps({"about": "Our FAQ", "data": ROWS[:2]}),
}

_JSON_CALL = json.dumps(CALL)
REPLIES = [
    f"<think>Hm.</think><tool_call>\n{_JSON_CALL}\n</tool_call><|im_end|>",
    "<tool_call><function=tide><parameter=port>Hull</parameter></function></tool_call>",
    "<tool_call>tide<arg_key>days</arg_key><arg_value>2</arg_value></tool_call>",
    f'[THINK]Hm.[/THINK][TOOL_CALLS]tide[ARGS]{{"days": 2}}[TOOL_CALLS][{_JSON_CALL}]</s>',
    f"<|python_tag|>{_JSON_CALL}; {_JSON_CALL}<|eom_id|>",
    f"<TOOLCALL>[{_JSON_CALL}]</TOOLCALL>",
    "[tide(port='Hull\\n', days=[1, (2.5,), {'a': None}])]",
    '<function_calls>tide(port="Hull")\ntide()</function_calls>',
    '<|channel>thought\nHm.<channel|><|tool_call>call:tide{port:<|"|>Hull<|"|>,n:[1]}<tool_call|>',
    "<|channel|>analysis<|message|>Hm.<|end|><|start|>assistant<|channel|>commentary "
    'to=functions.tide <|constrain|>json<|message|>{"days": 2}<|call|>',
    " to=self<|message|>Hm.<|eom|><|start|>assistant to=tide<|message|><atem:function_calls>"
    '<atem:invoke name="tide"><atem:parameter name="days">2</atem:parameter></atem:invoke>'
    "</atem:function_calls>",
    "<|tool_calls_begin|><|tool_call_begin|>tide<|tool_sep|>{}<|tool_call_end|>".translate(
        {ord("|"): "\uff5c", ord("_"): "\u2581"}
    ),
    "<seed:think>Hm.</seed:think> <response>Yes.</response>",
    "<unused94>thought Hm.<unused95>Yes.",
    "<thought>Hm.</thought> Yes.",
    "Here is my thought process: Hm. Here is my response: Yes.",
]

OVERRIDES = [
    "steps=4",
    "optimizer.lr=1e-6",
    "log.wandb=off",
    "name=${HOME}",
    "cluster.environment={A: &a b, C: *a, <<: {D: !!str 1}}",
    "data.pools.general.sources[0]={kind: file, path: ./a.csv, where: {split: train}}",
    "data.pools.general.sources.0.limit=3",
    "algorithm={kind: custom, import_path: 'a:B', kwargs: {c: [1, 0x1F, .inf]}}",
    "teachers.general=null",
    "batch:\n  ? size\n  : !!int 4",
]
