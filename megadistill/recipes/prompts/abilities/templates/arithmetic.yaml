# Model-written calculations and short word problems.
slots:
  style: ["", "", "", " Just the figure.", " Show the working.", " Finish with the result on its own line."]
  calculation: |
    <12..899> + <12..499> = ?
    Take <11..99> away from <100..600>.
    whats <3..40> x <3..12>
    Divide <50..500> by <3..9> and give the remainder.
    Evaluate (<2..30> + <2..30>) * <2..9> - <1..15>.
    How much is <5|10|15|25|40>% of <2..60>0?
    Add up <5..90>, <5..90> and <5..90>.
    <Double|Halve|Square|Triple> <12..48>.
    Simplify 1/<2..4> + <1..4>/<5..9>.
    Find y if <2|5|10>y + <1..4>0 = <5..15>0.
    Compute <20..99> - <11..99>.
    Multiply <2..19>.5 by <2..8>.
  story: |
    A <product> is $<12..89>. What do <2..7> of them come to?
    I'm on page <20..140> of <180..420>. How far to go?
    Our bill was $<4..30>0, split <2|4|5> ways. What's my share?
    A hall has <6..25> rows of <8..20> chairs, and <3..30> are empty. How many are taken?
    <name> earns $<14..35> an hour and worked <12..40> hours. Work out the pay.
    The film starts at <1..8>:<10..55> and runs <85..150> minutes. When is it over?
    A ferry carries <60..200> people. At the island <10..50> leave and <10..50> board. How many sail on?
    My <relative> was born in <1950..1999>. What age did they turn in 2020?
    How much carpet covers a floor of <3..9> m by <3..12> m?
    It was -<2..15> degrees at dawn and rose by <5..25>. What's the temperature now?
    Eggs go six to a carton. How many cartons can <name> fill from <25..100>?
    A $<3..20>0 <product> is <10|20|30>% off. New price?
prompts:
  calculations: <calculation><style>
  stories: <story><style>
