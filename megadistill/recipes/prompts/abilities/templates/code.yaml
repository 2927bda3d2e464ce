# Model-written programming requests.
slots:
  language: [Python, JavaScript, Go, Java, Rust, C++, TypeScript, Ruby, C#]
  behavior: |
    groups words by their <first letter|length>
    converts an integer to <binary|Roman numerals|base <3..9>>
    finds the <shortest path|connected components> in a graph
    keeps the <2..9> <newest|cheapest> records
    retries a call up to <2..6> times
    measures the depth of <a binary tree|a nested list>
    parses <key=value pairs|a version string|a duration like 1h30m>
    counts the <weekdays|full weeks> between two dates
    merges two sorted lists
    formats seconds as <mm:ss|hh:mm:ss>
    checks that brackets are balanced
    splits a list into chunks of <2..9>
    finds the <longest|most frequent|shortest> word in a sentence
    turns <snake_case into camelCase|a title into a URL slug>
    drops <duplicates|negative values|empty strings> while keeping order
    tells whether <a year is a leap year|two words are anagrams|a number is a perfect square>
    transposes a matrix
    rotates an array <left|right> by k places
    run-length encodes a string
    totals the multiples of <3..9> below n
    masks all but the last <2..4> characters
    does a binary search
    computes a moving average over <3..7> points
    clamps a value between 0 and <10..255>
  stub: |
    def initials(full_name: str) -> str:\n    """'Ada King' gives 'AK'."""
    def invert(mapping):\n    """Swap keys and values."""
    def gaps(numbers: list[int]) -> list[int]:\n    """Differences between neighbors."""
    def shipping(weight):\n    """$<3..9> up to 1 kg, then $<1..3> per extra kg."""
    def truncate(text, width=<10..80>):\n    """Cut long text and append '...'."""
    def count_above(values, limit=<2..50>):\n    """How many values exceed the limit."""
prompts:
  python: |
    I need a Python helper that <behavior>.<| Code only.| Add a docstring.| Include two asserts.>
    In Python, define `<solve|process|run>` so that it <behavior>.
    Write Python code that <behavior>, without imports.
  other_languages: |
    Show me a <language> function which <behavior>.
    how to <read a file line by line|parse JSON|sort by two keys|handle an error> in <language>
    SQL for the top <3..20> <customers by total amount|days by order count> in orders(customer, amount, day)?
    Shell one-liner to <list files over <5..90> MB|count lines in all CSVs|rename .jpeg to .jpg>?
    Give a regex matching <hex colors|ISO dates|US ZIP codes>.
    Port to <Go|JavaScript|Rust>: `[x * <2..9> for x in xs if x % 2]`
    CSS to <center a card|pin a header|stripe table rows>, please.
  completion: |
    # Python 3\n# TODO: a function that <behavior>
    Interview practice: code up something that <behavior>, and state its complexity.
    <Fill in the body|Finish this|Implement the stub>:\n```python\n<stub>\n```
    Sketch a small Python class for a <stack|bank account|playlist|parking meter>.
    Make this pass:\nassert <pad(7, 3) == "007"|flatten([[1], [2, 3]]) == [1, 2, 3]|middle("abc") == "b">
    Implement `<repeat_each(items, times)|second_smallest(values)|digit_product(n)|strip_digits(text)>` in Python. The name says what it does.
  reading: |
    Which edge cases should I test in a routine that <behavior>?
    What is `"<city>"[<0..2>:<3..5>].<upper|lower>()`?
    Predict the output: `print(list(range(<1..5>, <12..20>, <2..5>)))`
    Why does `"Total: " + <10..99>` raise a TypeError?
    This never stops. Fix it.\n```python\nn = <3..30>\nwhile n:\n    print(n)\n```
    After `names = names.sort()` my list is None. Huh?
    Explain `items.reduce((a, b) => a <+|*> b, 1)`.
    When would I pick <a set over a list|recursion over a loop|threads over processes>?
    Trace this:\nx = <2..9>\nfor step in (1, <2..4>, 7):\n    x += step * <2..5>\nprint(x)
    Spot the bug:\ndef last(row):\n    return row[len(row)]
