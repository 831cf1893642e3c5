"""A wheel that is built from the sdist holds all that an installed p2pdiloco needs."""

import re
import sys
import tarfile
import tomllib
import zipfile
from importlib.metadata import packages_distributions, requires, version
from pathlib import Path

import pytest
from hatchling.builders.sdist import SdistBuilder
from hatchling.builders.wheel import WheelBuilder
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

ROOT = Path(__file__).parent.parent
PACKAGES = ("p2pdiloco", "daemon/p2pdiloco_daemon", "bootstrap/p2pdiloco_bootstrap")
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
REQUIREMENTS = [
    Requirement(line)
    for lines in (PROJECT["dependencies"], *PROJECT["optional-dependencies"].values())
    for line in lines
]
PINS = dict(re.findall(r"^(\S+)==(\S+)", (ROOT / "constraints.txt").read_text(), re.MULTILINE))
PRIVATELY_USED = (
    *("aiohttp", "bitsandbytes", "datasets", "hivemind"),
    *("huggingface-hub", "peft", "tensorboardx", "transformers"),
)
IMPORT = re.compile(r"^(?:from (\w+)[\w.]* import |import (\w+))", re.MULTILINE)


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> dict[str, bytes]:
    folder = tmp_path_factory.mktemp("dist")
    with tarfile.open(next(SdistBuilder(str(ROOT)).build(directory=str(folder)))) as sdist:
        sdist.extractall(folder / "source")
    builder = WheelBuilder(str(next((folder / "source").iterdir())))
    with zipfile.ZipFile(next(builder.build(directory=str(folder), versions=["standard"]))) as file:
        return {name: file.read(name) for name in file.namelist()}


@pytest.mark.essential
def test_the_wheel_holds_every_file_of_the_packages_and_no_other(wheel: dict[str, bytes]) -> None:
    sources = {
        str(path.relative_to((ROOT / package).parent))
        for package in PACKAGES
        for path in (ROOT / package).rglob("[!.]*")
        if path.is_file() and "__pycache__" not in path.parts
    }
    assert "p2pdiloco_daemon/status/static/page.html" in sources
    assert {name for name in wheel if ".dist-info/" not in name} == sources


def test_the_context_of_the_image_is_what_the_package_is_built_from() -> None:
    let_in = re.findall(r"^!(.+)", (ROOT / ".dockerignore").read_text(), re.MULTILINE)
    files = ("pyproject.toml", "constraints.txt", PROJECT["readme"], *PROJECT["license-files"])
    assert set(let_in) == {*PACKAGES, *files}


def test_the_wheel_has_the_command_and_the_licence(wheel: dict[str, bytes]) -> None:
    info = f"p2pdiloco-{PROJECT['version']}.dist-info"
    assert b"p2pdiloco = p2pdiloco_daemon.cli.main:main" in wheel[f"{info}/entry_points.txt"]
    assert f"{info}/licenses/LICENSE" in wheel


@pytest.mark.parametrize("name", PRIVATELY_USED)
def test_a_library_whose_private_parts_we_use_ends_at_the_tested_minor(name: str) -> None:
    tested = Version(PINS[name])
    allowed = next(each for each in REQUIREMENTS if each.name == name).specifier
    assert tested in allowed and f"{tested.major}.{tested.minor + 1}" not in allowed


@pytest.mark.parametrize(
    ("system", "machine", "has_wheel"),
    [
        ("linux", "x86_64", True),
        ("linux", "aarch64", True),
        ("linux", "ppc64le", False),
        ("darwin", "arm64", True),
        ("darwin", "x86_64", False),
    ],
)
def test_bitsandbytes_is_required_exactly_where_it_has_wheels(
    system: str, machine: str, has_wheel: bool
) -> None:
    marker = next(each for each in REQUIREMENTS if each.name == "bitsandbytes").marker
    facts = {"sys_platform": system, "platform_machine": machine}
    assert marker and marker.evaluate(facts) == has_wheel


def test_the_pins_are_versions_that_users_may_get() -> None:
    linux = {"sys_platform": "linux"}
    required = [r for r in REQUIREMENTS if not r.marker or r.marker.evaluate(linux)]
    assert [r for r in required if r.name in PINS and PINS[r.name] not in r.specifier] == []


@pytest.mark.essential
def test_what_a_module_imports_at_its_top_is_a_dependency(wheel: dict[str, bytes]) -> None:
    """The logits processor is imported only by vLLM."""
    apart = re.compile(r"/vllm/processor\.py")
    names = (name for name in wheel if name.endswith(".py") and not apart.search(name))
    texts = (wheel[name].decode() for name in names)
    imported = {first or second for text in texts for first, second in IMPORT.findall(text)}
    foreign = imported - sys.stdlib_module_names - {Path(package).name for package in PACKAGES}
    declared = {canonicalize_name(Requirement(line).name) for line in PROJECT["dependencies"]}
    givers = packages_distributions()
    missing = {n for n in foreign if declared.isdisjoint(map(canonicalize_name, givers.get(n, ())))}
    assert "torch" in foreign and not missing


def needed_by(requirements: list[str], extras: set[str], found: set[str]) -> set[str]:
    """Adds what they install to `found`, but for the GPU's libraries, which torch pins itself."""
    for each in map(Requirement, requirements):
        name = canonicalize_name(each.name)
        applies = not each.marker or any(each.marker.evaluate({"extra": e}) for e in {"", *extras})
        if applies and name not in found and not name.startswith(("nvidia-", "cuda-", "triton")):
            found.add(name)
            needed_by(requires(name) or [], each.extras, found)
    return found


@pytest.mark.essential
def test_the_extra_tested_pins_all_that_is_installed() -> None:
    tested = [Requirement(line) for line in PROJECT["optional-dependencies"]["tested"]]
    assert [each for each in tested if str(each.specifier) != f"=={PINS[each.name]}"] == []
    needed = needed_by(PROJECT["dependencies"], set(), set())
    if any(Version(version(name)).public != PINS[name] for name in needed & PINS.keys()):
        pytest.skip("other versions than those of constraints.txt are installed")
    assert needed == {each.name for each in tested if not each.marker or each.marker.evaluate()}


def test_torch_is_capped() -> None:
    """`.ci/fresh` runs the newest one below the cap."""
    allowed = next(each for each in REQUIREMENTS if each.name == "torch").specifier
    assert "2.99" not in allowed


def test_pydantic_ends_before_the_major_that_drops_what_hivemind_imports() -> None:
    allowed = next(each for each in REQUIREMENTS if each.name == "pydantic").specifier
    assert "2.99" in allowed
    assert "3.0" not in allowed
