"""Read prompt files and caption tables as rows."""

from demo_t2v.data.tables.columns import Columns, normalize_column_name
from demo_t2v.data.tables.records import CheckCount, TableRow
from demo_t2v.data.tables.rows import BINARY_TABLE_SIGNATURES, iter_records

__all__ = [
    "BINARY_TABLE_SIGNATURES",
    "CheckCount",
    "Columns",
    "TableRow",
    "iter_records",
    "normalize_column_name",
]
