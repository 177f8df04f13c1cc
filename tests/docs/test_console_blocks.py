"""A ``console`` block marks its prompts and output, so that a reader can copy the commands alone."""

import html
import re

from docs.tools.console_blocks import render_console_block


def test_only_commands_remain_without_prompts_and_output():
    block = "hub$ hansa invite a \\\n  b > log\n# wrote <a>\nwrote b\n$ ls"

    rendered = render_console_block(block)

    without_marked = re.sub(r'<span class="g[po]">.*?</span>', "", rendered, flags=re.DOTALL)
    copied = html.unescape(re.sub(r"<[^>]+>", "", without_marked))
    assert copied == "hansa invite a \\\n  b > log\nls\n"
    assert '<span class="gp">hub$ </span>' in rendered
    assert "# wrote &lt;a&gt;\nwrote b" in rendered
