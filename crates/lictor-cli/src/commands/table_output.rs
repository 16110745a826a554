//! Aligns the tables that commands print.

use std::io;

use super::Ui;

/// Number of spaces between the columns of most tables.
const GAP: usize = 2;
/// Number of spaces between columns where Consul's command uses a wider layout.
pub(super) const WIDE_GAP: usize = 6;

/// Prints a table with the usual gap between columns.
pub(super) fn print_table(ui: &mut Ui<'_>, rows: &[impl AsRef<[String]>]) -> io::Result<()> {
    print_table_with_gap(ui, rows, GAP)
}

/// Prints a table without trailing whitespace.
pub(super) fn print_table_with_gap(
    ui: &mut Ui<'_>,
    rows: &[impl AsRef<[String]>],
    gap: usize,
) -> io::Result<()> {
    align_columns(rows, gap)
        .iter()
        .try_for_each(|line| ui.line(line.trim_end()))
}

/// Formats each row as one line. Every cell except the last of its row is padded to the width of the column's
/// widest cell plus `gap`, in characters. Rows may differ in length.
pub(super) fn align_columns(rows: &[impl AsRef<[String]>], gap: usize) -> Vec<String> {
    let mut widths = Vec::new();
    for row in rows.iter().map(AsRef::as_ref) {
        widths.resize(widths.len().max(row.len()), 0);
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = cell.chars().count().max(*width);
        }
    }
    let format_row = |row: &[String]| {
        let mut line = String::new();
        let mut padding = 0;
        for (cell, width) in row.iter().zip(&widths) {
            line.extend(std::iter::repeat_n(' ', padding));
            line.push_str(cell);
            padding = width - cell.chars().count() + gap;
        }
        line
    };
    rows.iter().map(|row| format_row(row.as_ref())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_cell_except_the_last_of_its_row_is_padded() {
        let row = |cells: &[&str]| cells.iter().map(|&cell| cell.to_owned()).collect::<Vec<_>>();
        let rows = [row(&["äöü", "b", "c"]), row(&[]), row(&["a", ""]), row(&["a"])];

        assert_eq!(align_columns(&rows, 2), ["äöü  b  c", "", "a    ", "a"]);
    }
}
