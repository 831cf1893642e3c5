"""Finds the delimiter and the header of a table in CSV, TSV or a text file."""

import csv
import io
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import islice

from p2pdiloco.data.cells import column_name
from p2pdiloco.data.limits import CHUNK_BYTES, ROW_CHARACTERS_MAX, NotDataError
from p2pdiloco.data.row_shapes.rows import Shapes

TITLE_LINES_MAX = 20
"""The number of lines at the start of a file in which the header is looked for."""

_DELIMITERS = ",\t;|"
"""The delimiters that are tried. Where two fit equally well, the earlier one wins."""
_DELIMITERS_TAB_FIRST = "\t,;|"

_RECORD_LINES_MAX = 100
"""The most lines that a header may span. This also bounds a first row that is tried as a header."""

_NAME_WORDS_MAX = 3
"""In a text file, a cell of more words is taken for part of a sentence, unless the spec names
columns."""

_REGULAR_SHARE = 0.8
"""The share of a text file's lines that must have the same number of cells for it to be a table."""

SEP_LINE = re.compile(r'"?sep=([^"\n])"?[,;\t]*\n', re.IGNORECASE)
"""The line with which a file may declare its delimiter to Excel."""

_AFTER_PUNCTUATION = re.compile(r" |\d{3}\b|$")
"""Matches what follows a comma in prose: a space, the rest of a number, or the end of the line."""
_NAME = re.compile(r"[^\W\d]{1,30}([ _-][^\W\d]{1,30}){0,2}")
"""Matches a typical name of a column: one to three words without digits."""

_QUOTED_CELL = re.compile(r'"(?:[^"]|"")*+"')
"""Matches a cell that is quoted as in CSV: it is enclosed in quotes, and doubles those within."""
_LINE_OF_QUOTED_CELL = re.compile(r'"?(?:[^"]|"")*+"?')
"""Matches one line of such a cell, whose opening or closing quote may be on another line."""


@dataclass(frozen=True, slots=True)
class CsvLayout:
    """The dialect and header of a table."""

    delimiter: str
    header_line: int
    """The line on which the header begins, counted from 1.

    In a table without a header, it is the number of lines above the rows. Either way, the rows
    begin after `last_header_line`.
    """
    names: list[str]
    has_quoting: bool
    """Whether quotes enclose cells, as in CSV. Otherwise they are part of the text."""
    has_padding: bool
    """Whether a space follows each delimiter, as in "a, b", and is not part of the next cell."""
    num_header_lines: int = 1
    """The lines that the header spans. In a spreadsheet, a column's name may have a line break."""

    @property
    def last_header_line(self) -> int:
        return self.header_line + self.num_header_lines - 1


def csv_layout(head: str, ending: str, shapes: Shapes, place: str) -> CsvLayout | None:
    """Returns the layout of the table that begins with `head`, or None if the file is not a table.

    A file is a table if its `ending` or a "sep=" line declares so, or else if its text looks like
    one. `shapes` has the combinations of column names that the task can read, and `place` names the
    file in errors. Raises NotDataError for a declared table without known columns.
    """
    csv.field_size_limit(max(csv.field_size_limit(), ROW_CHARACTERS_MAX))
    sep_line = SEP_LINE.match(head)
    is_declared_table = declares_table(head, ending)
    delimiters = _DELIMITERS_TAB_FIRST if ending == ".tsv" else _DELIMITERS
    lines = head.split("\n")
    if sep_line:
        delimiters = sep_line[1]
        lines[0] = ""
    detected_delimiter = None if is_declared_table else table_delimiter(head)
    likely_delimiters = detected_delimiter or delimiters

    if not shapes.has_header:  # The user has said that the first row is data.
        if not (is_declared_table or detected_delimiter):
            return None
        return _positional_layout(lines, likely_delimiters, num_above=1 if sep_line else 0)

    # The best evidence is a line with column names that the task knows.
    layouts = [layout for delimiter in delimiters for layout in _headers(lines, delimiter, shapes)]
    if not is_declared_table:  # Prose can have such names too, so the text must bear them out.
        layouts = [
            layout
            for layout in layouts
            if _is_plausible_in_text_file(layout, lines, ending)
            and (layout.delimiter == detected_delimiter or _has_table_below(layout, lines, shapes))
        ]
    if layouts:
        return min(layouts, key=_rank_as_header)

    # Without known names, the header is guessed: to use it if any columns will do, or to quote it.
    if shapes.takes_any and (is_declared_table or detected_delimiter):
        return _likeliest_layout(lines, likely_delimiters)
    if not is_declared_table:
        return None
    likely = _likeliest_layout(lines, likely_delimiters)
    names, _ = _record(lines, likely.header_line - 1, likely.delimiter)
    advice = "a table without a header needs --no-header (data.header = false)"
    cause = f"in the header line, {shapes.mismatch(names)}; {advice}"
    body = (line.replace("\r", "") for line in lines[likely.header_line :])
    num_rows = sum(map(any, csv.reader(body, delimiter=likely.delimiter)))
    size = len(head.encode())
    raise NotDataError(place, cause, num_rows, size if size > CHUNK_BYTES // 4 else 0)


def declares_table(head: str, ending: str) -> bool:
    """Returns whether a file's ending or its "sep=" line says that it is a table."""
    return ending in (".csv", ".tsv") or bool(SEP_LINE.match(head))


def table_delimiter(head: str) -> str | None:
    """Returns the delimiter if the text's form alone shows that it is a table, or else None.

    Nearly all lines must have the same number of cells. Unless the first line consists of one-word
    names, the lines must also not look like prose.
    """
    for delimiter in _DELIMITERS_TAB_FIRST:
        if delimiter not in head:
            continue
        for rows in _splittings(head, delimiter):
            has_names = len(rows[0]) > 1 and all(re.fullmatch(r"\w+", name) for name in rows[0])
            # Names are not enough with "|", which also draws tables within Markdown documents.
            if has_names and delimiter != "|":
                widths = [len(row) for row in rows if len(row) == len(rows[0])]
            else:
                widths = [len(row) for row in rows if not _may_be_prose(row, delimiter)]
            num_regular = max(Counter(widths).values(), default=0)
            if num_regular >= max(3, _REGULAR_SHARE * len(rows)):
                return delimiter
    return None


def positions(width: int) -> list[str]:
    """Returns the names of the columns of a table without a header."""
    return [str(number) for number in range(1, width + 1)]


def with_unnamed(names: list[str]) -> list[str]:
    """Returns a header's names, with one of the form `UNNAMED` for each that is empty."""
    return [name or f"unnamed_{number}" for number, name in enumerate(names, 1)]


def filled_width(cells: list[str]) -> int:
    """Returns the number of cells up to the last one that is not blank."""
    return max((number for number, cell in enumerate(cells, 1) if cell.strip()), default=0)


def header_among(rows: list[list[str]], after_gaps: Iterable[int]) -> int:
    """Returns the index of the header: usually the first row that is as wide as most rows.

    The rows above it are titles. Notes above the table may be as wide as the table, and an empty
    line then separates them from the header. `after_gaps` therefore gives the indexes of the rows
    that follow an empty line.
    """
    widths = [filled_width(row) for row in rows]
    counts = Counter(filter(None, widths))
    usual = max(counts, key=lambda width: (counts[width], width), default=0)
    first = next(index for index, width in enumerate(widths) if width >= usual)
    if first and _is_header_of_wider_rows(rows[first - 1], rows[first:]):
        first -= 1
    after_gap = next((index for index in after_gaps if index > first), len(rows))
    is_near_top = after_gap < min(len(rows), TITLE_LINES_MAX) / 2
    if is_near_top and _begins_with_header_of_classes(rows[after_gap:], usual):
        return after_gap
    return first


def _headers(lines: list[str], delimiter: str, shapes: Shapes) -> Iterator[CsvLayout]:
    """Yields a layout for each line that could be the header.

    Such a line has the names of known columns, and is wider than the lines just above it. A table
    of one column cannot be wider than its title, so there the same width is enough.
    """
    width_above = 0
    for index, line in enumerate(lines[:TITLE_LINES_MAX]):
        cells, _ = _record(lines, index, delimiter)
        names = _names(cells)
        width = filled_width(names)
        is_wider = width > width_above or width == width_above == 1
        if is_wider and shapes.matching(with_unnamed(names)):
            yield _layout(lines, index, delimiter)
        is_blank_or_comment = not width or line[0] == "#"
        width_above = 0 if is_blank_or_comment else max(width_above, width)


def _rank_as_header(layout: CsvLayout) -> tuple[bool, int]:
    """Prefers a header with several columns, and then the one that is nearest to the top."""
    return filled_width(layout.names) == 1, layout.header_line


def _is_plausible_in_text_file(layout: CsvLayout, lines: list[str], ending: str) -> bool:
    """Returns whether a header is plausible in a file that is not declared to be a table.

    The header must contain its delimiter. Only a plain text file may have titles above it.
    """
    if layout.header_line != 1 and ending not in (".txt", ""):
        return False
    header = "".join(lines[layout.header_line - 1 : layout.last_header_line])
    return layout.delimiter in header


def _may_be_prose(cells: list[str], delimiter: str) -> bool:
    """Returns whether the delimiters in a line could be its indentation or its punctuation."""
    if not cells[0].strip() or filled_width(cells) < 2:
        return True
    return delimiter != "\t" and all(map(_AFTER_PUNCTUATION.match, cells[1:]))


def _is_header_of_wider_rows(names: list[str], rows: list[list[str]]) -> bool:
    """Returns whether `names` is a header that only looks narrow because its last cells are empty.

    The evidence is that the first of `rows` is data, since it shares a value with a later row.
    """
    first, *below = rows
    if filled_width(names) < 2 or len(names) < filled_width(first):
        return False
    if first in below:  # A row that recurs as a whole may be a repeated header.
        return False
    cell_pairs = (pair for row in below for pair in zip(first, row, strict=False))
    return any(cell and cell == cell_below for cell, cell_below in cell_pairs)


def _begins_with_header_of_classes(rows: list[list[str]], width: int) -> bool:
    """Returns whether the first row looks like the header of a table with a column of classes.

    In such a column every value repeats, so a first cell that never recurs is a name and not a
    value. All cells of the row must be short names that do not recur in their columns.
    """
    names = rows[0][:width]
    below = [row[:width] for row in rows[1:] if filled_width(row) >= width]
    if len(names) < width or not all(_NAME.fullmatch(name.strip()) for name in names):
        return False
    columns = [Counter(cells) for cells in zip(*below, strict=True)]
    if any(name in cells for name, cells in zip(names, columns, strict=False)):
        return False
    return any(min(cells.values()) > 1 for cells in columns)


def _has_table_below(layout: CsvLayout, lines: list[str], shapes: Shapes) -> bool:
    """Returns whether a text file's line with known column names is a header and not a sentence."""
    if layout.delimiter == "|":  # It may be a table within a Markdown document.
        return False
    # `column_name` has joined the words of each name by underscores.
    has_long_phrase = any(len(name.split("_")) > _NAME_WORDS_MAX for name in layout.names)
    if has_long_phrase and not shapes.named:
        return False
    text = "\n".join(lines[layout.header_line - 1 :])
    for rows in _splittings(text, layout.delimiter):
        num_regular = sum(len(row) == len(rows[0]) for row in rows)
        if num_regular >= max(2, _REGULAR_SHARE * len(rows)):
            return True
    return False


def _positional_layout(lines: list[str], delimiters: str, num_above: int) -> CsvLayout:
    """Returns the layout of a table without a header.

    It chooses the delimiter that splits the most rows into the same number of cells.
    """
    text = "\n".join(lines)
    best_delimiter = delimiters[0]
    best_width = 1
    best_num_rows = 0
    for delimiter in delimiters:
        for rows in _splittings(text, delimiter):
            [(width, num_rows)] = Counter(map(len, rows)).most_common(1)
            if width > 1 and num_rows > best_num_rows:
                best_delimiter = delimiter
                best_width = width
                best_num_rows = num_rows
    body = lines[num_above:]
    has_quoting = True
    if best_delimiter == "\t" and any(body[:-1]):
        has_quoting = not _has_literal_quotes(body)
    has_padding = all(best_delimiter + " " in line for line in body[:TITLE_LINES_MAX] if line)
    return CsvLayout(best_delimiter, num_above, positions(best_width), has_quoting, has_padding)


def _likeliest_layout(lines: list[str], delimiters: str) -> CsvLayout:
    """Returns the layout of a table whose header has no known names.

    It chooses the delimiter that splits the most rows into as many cells as the header.
    """
    candidates = [_guess_header(lines, delimiter) for delimiter in delimiters]
    _, layout = max(candidates, key=lambda candidate: candidate[0])
    return layout


def _guess_header(lines: list[str], delimiter: str) -> tuple[int, CsvLayout]:
    """Returns how many rows are as wide as the likeliest header, and the layout of that header."""
    uncommented = ("" if line.startswith("# ") else line for line in lines)
    reader = csv.reader(uncommented, delimiter=delimiter, skipinitialspace=delimiter != " ")
    rows = []
    row_starts = [0]
    for row in islice(reader, 100):
        rows.append(row)
        row_starts.append(reader.line_num)
    is_filled = [bool(filled_width(row)) for row in rows]
    after_gaps = [i for i in range(1, len(rows)) if is_filled[i] and not is_filled[i - 1]]
    index = header_among(rows, after_gaps)
    width = len(rows[index])
    num_as_wide = sum(len(row) == width for row in rows) if width > 1 else 0
    return num_as_wide, _layout(lines, row_starts[index], delimiter)


def _layout(lines: list[str], index: int, delimiter: str) -> CsvLayout:
    """Returns the layout of a table whose header begins at `lines[index]`."""
    has_quoting = True
    if delimiter == "\t" and lines[index]:
        has_quoting = not _has_literal_quotes(lines[index:])
    has_padding = delimiter + " " in lines[index]
    cells, num_lines = _record(lines, index, delimiter)
    return CsvLayout(delimiter, index + 1, _names(cells), has_quoting, has_padding, num_lines)


def _names(cells: list[str]) -> list[str]:
    return list(map(column_name, cells))


def _record(lines: list[str], index: int, delimiter: str) -> tuple[list[str], int]:
    """Returns the cells of the row that begins at `lines[index]`, and how many lines it spans."""
    skips_blanks = delimiter != " "
    following = (f"{line}\n" for line in lines[index : index + _RECORD_LINES_MAX])
    reader = csv.reader(following, delimiter=delimiter, skipinitialspace=skips_blanks, strict=True)
    try:
        return next(reader, []), reader.line_num
    except csv.Error:  # A title may have a quote that is never closed.
        reader = csv.reader([lines[index]], delimiter=delimiter, skipinitialspace=skips_blanks)
        return next(reader, []), 1


def _has_literal_quotes(lines: list[str]) -> bool:
    """Returns whether quotes are part of the text, as in the many TSV files without quoting.

    The last line is ignored unless it is the only one, because it may be cut off. At least one of
    the remaining lines must not be empty.
    """
    whole_lines = lines[:-1] if len(lines) > 1 else lines
    rows = [line.split("\t") for line in whole_lines if line]
    if len(set(map(len, rows))) > 1:  # Uneven rows suggest quoted cells with tabs or line breaks.
        return False
    # In a single column, a cell can span several lines without making the rows uneven.
    quoted = _QUOTED_CELL if len(rows[0]) > 1 else _LINE_OF_QUOTED_CELL
    return any('"' in cell and not quoted.fullmatch(cell) for row in rows for cell in row)


def _splittings(text: str, delimiter: str) -> Iterator[list[list[str]]]:
    """Yields the first rows as lists of cells. For tabs, it also yields them without quoting."""
    readers = [csv.reader(io.StringIO(text), delimiter=delimiter)]
    if delimiter == "\t":
        readers.append(csv.reader(io.StringIO(text), delimiter=delimiter, quoting=csv.QUOTE_NONE))
    for reader in readers:
        rows = list(islice(filter(None, reader), 50))
        if rows:
            yield rows
