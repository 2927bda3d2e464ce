# yaml-language-server: $schema=../schemas/run.json
# A fixed lambda of 0.1 instead of the ratio of the two losses.
algorithm: {balance: fixed, weight: 0.1}
