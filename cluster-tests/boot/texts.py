"""Reads the texts for cloud-init from the manual."""

import re
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[2]
METADATA_PORT = 8169


def read_texts() -> list[str]:
    """Returns the text for the store's machines, and that for spot hosts."""
    return re.findall(r"```yaml\n(.*?)```", (CHECKOUT / "docs/spot-fleets.md").read_text(), re.S)


def fill_text(text: str, values: dict[str, str], spot_settings: list[str]) -> str:
    """Fills in the placeholders. A spot host always asks the imitation on its own loopback."""
    for name, value in values.items():
        text = text.replace(name, value)
    settings = [f'spot-metadata = "127.0.0.1:{METADATA_PORT}"', *spot_settings]
    added = "".join(f"\n\\1{line}" for line in settings)
    return re.sub(r"^( *)spot = .*", f"\\g<0>{added}", text, flags=re.M)


def extract_script(text: str) -> str:
    """Returns the start-up script for a machine without cloud-init, as a reader would copy it."""
    return text.split("  - |\n")[1]
