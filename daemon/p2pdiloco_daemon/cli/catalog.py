"""Every command with its summary, its usual options and an example.

`-h` and the list of commands are printed from this table alone, so they import no command. To mark
an option as usual, add a line to its command's `usual`. A test checks that each of these options
exists, that each example parses, and that each page fits on one screen.
"""

from collections.abc import Mapping
from enum import Enum
from typing import NamedTuple


class Role(Enum):
    """Who uses a command. The value is its heading in the list of commands."""

    OWNER = "for the owner of a run"
    MEMBER = "for every member of a run"
    ANYONE = "for anyone"


class Command(NamedTuple):
    """What the help says about a command before its module is imported."""

    role: Role
    summary: str
    example: str
    """The words after `p2pdiloco NAME`."""
    usual: Mapping[str, str]
    """The arguments that `-h` shows, each with a meaning that fits on its line."""
    operands: str = ""
    """The positional arguments, as the usage line shows them."""


USUAL_COMMANDS = frozenset(
    {"train", "invite", "members", "finish"}
    | {"join", "status", "pause", "limit", "doctor"}
    | {"demo", "export", "sample"}
)
"""The commands that `p2pdiloco -h` lists."""

_RUN = {"--run NAME": "which run, if this machine has several"}
"""This and the following groups of options are shared by the entries of `COMMANDS`."""
_RUN_FILE = {"FILE": "the run's description, as `p2pdiloco new` wrote it"}
_DRAFT = {
    "--model MODEL": "the model to fine-tune: a name on the hub, or a folder",
    "--data PATH ...": "files or folders to learn from, or a dataset on the hub",
    "--eval-data PATH ...": "validation files (default: a part of --data)",
    "--epochs N": "how many passes to make over the data",
    "--lr RATE": "the peak learning rate, such as 2e-4",
    "--max-length N": "the most tokens of an example",
}
_PEER = {
    "--wait-for N": "hold the first step until N machines are ready",
    "--patience N": "end the run after N evaluations without a new best",
}
_DEVICE = {"--device DEVICE": "auto, cpu, cuda, cuda:1, xpu or mps (default: auto)"}
_LIMITS = {
    "--upload RATE": "limit the upload, such as 5mbit or 600kB/s",
    "--memory SIZE": "limit the RAM, such as 8GB or 50%",
    "--threads N": "limit the CPU threads (default: the spare cores)",
    "--hours FROM-TO": "run only during these hours, such as 22:00-07:00",
    "--traffic SIZE/PERIOD": "limit the traffic, such as 20GB/day",
    "--on-battery yes|no": "whether to run while unplugged (default: yes)",
}
_ANNOUNCE = {"--announce HOST:PORT": "the outer address of a rented machine or forwarded port"}
_VERBOSE = {"--verbose": "print everything that the log file gets"}
_PUBLISH = {
    "--ollama NAME": "give the model to Ollama under this name",
    "--gguf": "export for llama.cpp and Ollama",
    "--push REPO": "upload the export to the Hugging Face hub",
}

COMMANDS = {
    "train": Command(
        Role.OWNER,
        "fine-tune a model with friends, in one command",
        operands="[FILE]",
        usual={
            **_DRAFT,
            "--from RUN": "go on from that run's result, settings and people",
            "--until TIME": "have the model by this time, such as 07:00, or in 8h",
            "--invite NAME ...": "print an invite for each of these people",
            "--wait-for N": _PEER["--wait-for N"],
            **_DEVICE,
            "--out DIR": "where to export the model (default: NAME-model)",
            **_PUBLISH,
            **_VERBOSE,
        },
        example="--model Qwen/Qwen3-0.6B --data chats.jsonl --invite anna ben",
    ),
    "new": Command(
        Role.OWNER,
        "write a run's description and its owner's key",
        operands="FILE",
        usual={
            "FILE": "the file to write, such as run.toml",
            **_DRAFT,
            "--adapter lora": "train only a LoRA adapter (default: the whole model)",
            "--rank N": "the adapter's rank",
            "--batch-size N": "examples per update of one machine",
            "--task TASK": "text, chat, dpo, vision or rl (default: from the data)",
            "--set KEY=VALUE": "set any other key of the run's description",
        },
        example="run.toml --model ./base --data chats.jsonl --adapter lora",
    ),
    "check": Command(
        Role.OWNER,
        "try a run's description before it is signed",
        operands="FILE",
        usual={
            **_RUN_FILE,
            "--examples N": "only print the first N examples, as the model sees them",
            "--json": "print the report as JSON",
        },
        example="run.toml",
    ),
    "bootstrap": Command(
        Role.OWNER,
        "start a run: its bootstrap peer and invite",
        operands="FILE",
        usual={
            **_RUN_FILE,
            **_PEER,
            "--port PORT": "the port for the other nodes (default: 8600)",
            **_ANNOUNCE,
            "--relay TICKET": "be reached through a machine that runs `p2pdiloco relay`",
            "--no-upnp": "do not ask the router to open a port",
            "--status-port PORT": "the port of the status page (default: 8699)",
            "--no-evaluate": "do not evaluate the merged models",
            "--dir DIR": "where the peer keeps its key, weights and data",
        },
        example="run.toml --wait-for 2",
    ),
    "invite": Command(
        Role.OWNER,
        "make an invite",
        usual={
            "--name NAME": "who it is for; all members see the name",
            "--expires TIME": "how long it admits newcomers, such as 12h (default: 7d)",
            **_RUN,
        },
        example="--name anna",
    ),
    "members": Command(
        Role.OWNER,
        "list the members and invites",
        usual={"--json": "print the list as JSON", **_RUN},
        example="",
    ),
    "start": Command(
        Role.OWNER,
        "start without the members that the run waits for",
        usual=_RUN,
        example="",
    ),
    "revoke": Command(
        Role.OWNER,
        "shut out a member, or all who came by an invite",
        operands="MEMBER|INVITE",
        usual={
            "MEMBER|INVITE": "a member's id, or an invite's name, id or text",
            "--keep-members": "only close the invite to newcomers",
            **_RUN,
        },
        example="anna",
    ),
    "amend": Command(
        Role.OWNER,
        "change the learning rates or the end",
        usual={
            "--inner-lr RATE": "the peak learning rate of AdamW",
            "--outer-lr RATE": "the learning rate of the merges",
            "--epochs N": "end after this many passes over the data",
            "--end-tokens N": "end after this many tokens, such as 50M",
            "--no-end": "train until `p2pdiloco finish`",
            **_RUN,
        },
        example="--epochs 5",
    ),
    "rollback": Command(
        Role.OWNER,
        "take the run back to an earlier state",
        usual={
            "--best": "go back to the state with the best held-out loss or reward",
            "--to VERSION": "go back to a state that `p2pdiloco rollback` lists",
            **_RUN,
        },
        example="--best",
    ),
    "finish": Command(
        Role.OWNER,
        "end the run",
        usual={
            "--cool-down [LENGTH]": "first let the learning rate fall, for a better model",
            "--skip-evaluation": "do not wait for the final evaluation",
            **_RUN,
        },
        example="--cool-down",
    ),
    "join": Command(
        Role.MEMBER,
        "take part in a run",
        operands="[INVITE]",
        usual={
            "INVITE": "the line that the owner sent (default: your last run)",
            "--follow": "also take the owner's next runs that name you",
            "--name NAME": "what the other members see as this node's name",
            "--ollama NAME": "give the finished model to Ollama under this name",
            **_DEVICE,
            "--precision TYPE": "auto, float32, bf16, fp16 or 4bit (default: auto)",
            **_LIMITS,
            "--data PATH": "your own data, in a run whose members bring it",
            "--dir DIR": "where the node keeps its key and checkpoints",
            **_VERBOSE,
        },
        example="INVITE --name anna --upload 5mbit",
    ),
    "status": Command(
        Role.MEMBER,
        "show what the node on this machine is doing",
        usual={"--all": "print every figure", "--json": "print the whole status as JSON", **_RUN},
        example="",
    ),
    "pause": Command(
        Role.MEMBER,
        "stop the node for a while, and get its memory back",
        operands="[WHEN]",
        usual={"WHEN": "such as 2h or until 18:00 (default: until `p2pdiloco resume`)", **_RUN},
        example="until 18:00",
    ),
    "resume": Command(Role.MEMBER, "end a pause", usual=_RUN, example=""),
    "limit": Command(
        Role.MEMBER,
        "set or show what the node may use, and when",
        usual={**_LIMITS, **_RUN},
        example="--upload 5mbit --hours 22:00-07:00 --memory none",
    ),
    "leave": Command(
        Role.MEMBER,
        "end the node, and keep the service from starting it",
        usual=_RUN,
        example="",
    ),
    "service": Command(
        Role.MEMBER,
        "start this machine's node, bootstrap peer or relay at login",
        operands="ACTION",
        usual={
            "install": "start the node now, at each login and after a crash",
            "remove": "stop the service and remove it; the node's files stay",
            "status": "show whether each service runs, and why not",
            "--first-peer": "act on the bootstrap peer instead of the node",
            "--relay": "act on the relay instead of the node",
        },
        example="install",
    ),
    "doctor": Command(
        Role.MEMBER,
        "check whether this machine can take part",
        operands="[INVITE]",
        usual={
            "INVITE": "also test the connection to this run",
            "--device [DEVICE]": "the device to test; alone, compare the GPU with the CPU",
            "--json": "print the findings as JSON",
            **_RUN,
        },
        example="INVITE",
    ),
    "demo": Command(
        Role.ANYONE,
        "watch several nodes on this machine train one model together",
        usual={
            "--nodes N": "how many nodes to start (default: 3)",
            "--minutes N": "end after this many minutes (default: at Ctrl-C)",
            "--task TASK": "text, chat, vision, rl or agent (default: text)",
            "--strategy NAME": "quorum, diloco, gossip or factored (default: quorum)",
            **_DEVICE,
            "--dir DIR": "keep everything here, so that the demo can resume",
        },
        example="--nodes 2 --minutes 5",
    ),
    "export": Command(
        Role.ANYONE,
        "write the run's model as a Hugging Face checkpoint",
        operands="[DIR]",
        usual={
            "DIR": "a new or empty folder for it, which --ollama does not need",
            "--best": "write the model with the best held-out loss or reward",
            "--adapter": "write the LoRA adapter alone (default: merged into the base)",
            **_PUBLISH,
            **_RUN,
        },
        example="my-model --best",
    ),
    "runs": Command(
        Role.ANYONE,
        "list this machine's runs, with their settings and scores",
        usual={"--json": "print the list as JSON"},
        example="",
    ),
    "remove": Command(
        Role.ANYONE,
        "free the disk space of a run, and keep its exported model",
        operands="RUN",
        usual={
            "RUN": "the run's name, as `p2pdiloco runs` shows it",
            "--dry-run": "only show what would be removed",
            "--yes": "do not ask at a terminal",
            "--force": "also remove the only copy of the model",
        },
        example="chats",
    ),
    "ollama": Command(
        Role.ANYONE,
        "give an exported GGUF model to Ollama",
        operands="NAME PATH",
        usual={
            "NAME": "its name in Ollama; an earlier model of that name is kept",
            "PATH": "the folder that `export --gguf` wrote, or a Modelfile",
        },
        example="tuned my-gguf",
    ),
    "sample": Command(
        Role.ANYONE,
        "let an exported model chat, write text or classify images",
        operands="DIR",
        usual={
            "DIR": "the model, as `p2pdiloco export` wrote it",
            "--prompt TEXT": "a message, or text to complete (default: start a chat)",
            "--tokens N": "the most tokens to write (default: 300)",
            "--temperature T": "0 takes the likeliest token (default: as the export says)",
            "--system TEXT": "the system message of a chat",
            "--image FILE ...": "images to classify",
            **_DEVICE,
        },
        example='my-model --prompt "Who are you?"',
    ),
    "eval": Command(
        Role.ANYONE,
        "score and compare models on test rows, and show the wrong ones",
        operands="[RUN|MODEL ...]",
        usual={
            "RUN|MODEL": "a run's name, a model's folder, or a name on the hub",
            "--data PATH ...": "the test rows, in any format that `train` reads",
            "--wrong FILE": "write the missed rows to this .csv, .xlsx or .jsonl",
            "--no-base": "do not score the models' base",
            "--json": "print the result as JSON",
            **_DEVICE,
        },
        example="intents --data test.csv --wrong wrong.csv",
    ),
    "relay": Command(
        Role.ANYONE,
        "connect the members of a run who cannot dial each other",
        operands="[INVITE]",
        usual={
            "INVITE": "the run to serve (default: print a ticket for its owner)",
            "--port PORT": "the port for the members (default: 8601)",
            **_ANNOUNCE,
            "--dir DIR": "where the relay keeps its key",
        },
        example="--announce relay.example.org:8601",
    ),
    "simulate": Command(
        Role.ANYONE,
        "compare data parallel and decoupled training under failures",
        usual={
            "--chips N ...": "how many chips the whole run has",
            "--learners M ...": "into how many learners they are divided",
            "--volunteers N": "simulate N people at home instead",
            "--hours HOURS": "for how long the volunteers train",
            "--json FILE": "write all figures to FILE",
            "--plot FILE": "draw the table as a .png or .svg file",
        },
        example="--volunteers 20",
    ),
}
"""All commands by name. Each is a module of this package, whose `add_parser` adds its options."""
