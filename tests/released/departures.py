"""What differs from the pins on purpose: the start of each line that a test prints, and its reason.

Each entry needs its upgrade step or its correction in CHANGELOG.md. An entry that matches no
difference fails its test.
"""

CHANGED: dict[str, str] = {}
"""What programs get otherwise than from the latest release. A new release empties it."""

CORRECTED: dict[str, str] = {
    **dict.fromkeys(
        (
            "a7cd79ad, convex_folder, reported again, gap.csv, row 2, time_mean:",
            "a7cd79ad, convex_folder, merged, gap.csv, row 2, time_mean:",
            "a7cd79ad, convex_folder, time, without the files, 2:",
        ),
        "SCAFFOLD's two vectors were charged two round trips, although they travel together.",
    ),
}
"""What is computed from stored records, and was wrong."""
