# Model-written. Each request determines its calls and all of their arguments.
slots:
  room: kitchen, bedroom, office, garage
  month: {January: "01", March: "03", April: "04", June: "06", September: "09", November: "11"}
  date: {min: 10, max: 28}
  price: {$4.50: 4.5, $12.99: 12.99, $30: 30, $7.25: 7.25, 80 cents: 0.8, $105.10: 105.1}
  breakfast: {with breakfast: true, without breakfast: false}
  duration: {two minutes: 120, 3 minutes: 180, five minutes: 300, 10 minutes: 600, half an hour: 1800,
    a minute and a half: 90, a quarter of an hour: 900, 7 minutes: 420, 4 minutes and 10 seconds: 250}
  stay: {Monday to Thursday: 3, Friday to Tuesday: 4, Saturday to Monday: 2, Sunday to Friday: 5}
  postponed: {March 30: 04-02, April 29: 05-02, June 28: 07-01, August 31: 09-03, October 29: 11-01}
  share: {a quarter of $84: 21, 15% of $60: 9, two thirds of $48: 32, all but $7 of $52: 45}
templates:
  one_string:
    tools: travel
    ask: ["What is the forecast for <city>?", "Will I need an umbrella in <city>? Please check."]
    checks: {calls: [{name: get_forecast, arguments: {city: <city>}}]}
  enum:
    tools: home
    ask: [Set the <room> lamp to <number> percent., I'd like the light in the <room> at <number>%.]
    checks: {calls: [{name: dim_lamp, arguments: {room: <room>, percent: <number>}}]}
  date:
    tools: store
    ask: ["Deliver order <code> on <month> <date>, 2031.", "Have order <code> arrive on <date> <month> 2031."]
    checks: {calls: [{name: schedule_delivery, arguments: {order: <code>, date: 2031-<month.key>-<date>}}]}
  counted_nights:
    tools: travel
    ask: ["I am in <city> from <stay>. Book a hotel <breakfast>."]
    checks: {calls: [{name: reserve_hotel, arguments: {city: <city>, nights: <stay.key>, breakfast: <breakfast.key>}}]}
  two_strings:
    tools: travel
    ask: [Find flights from <city> to <city2>., "Look for flights to <city2>. I am leaving from <city>."]
    checks: {calls: [{name: find_flights, arguments: {origin: <city>, destination: <city2>}}]}
  conversion:
    tools: home
    ask: [Start a timer for <duration>., "Count down <duration>, please.", "The rice needs <duration>. Time it."]
    checks: {calls: [{name: start_countdown, arguments: {seconds: <duration.key>}}]}
  one_integer:
    tools: store
    ask: ["Where is my order <code>?", "Order <code> has not arrived. Find out where it is."]
    checks: {calls: [{name: locate_parcel, arguments: {order: <code>}}]}
  parallel:
    tools: travel
    ask: [Get the forecasts for both <city> and <city2>., Check the weather in <city> and in <city2> at once.]
    checks:
      calls:
        - {name: get_forecast, arguments: {city: <city>}}
        - {name: get_forecast, arguments: {city: <city2>}}
  relative_date:
    tools: store
    ask: ["Order <code> is due on <postponed>, 2031. Have it delivered three days later."]
    checks: {calls: [{name: schedule_delivery, arguments: {order: <code>, date: 2031-<postponed.key>}}]}
  array:
    tools: home
    ask: [Put <goods> and <goods2> on the grocery list., "We have enough <goods3>, but add <goods> and <goods2> to the groceries."]
    checks: {calls: [{name: add_groceries, arguments: {items: [<goods>, <goods2>]}}]}
  decimal:
    tools: store
    ask: [Refund <price> on order <code>., Order <code> was damaged. Give the customer <price> back.]
    checks: {calls: [{name: refund_order, arguments: {order: <code>, amount: <price.key>}}]}
  boolean:
    tools: travel
    ask: ["Reserve a hotel in <city> for <count> nights, <breakfast>.", Book me <count> nights <breakfast> in <city>.]
    checks: {calls: [{name: reserve_hotel, arguments: {city: <city>, nights: <count>, breakfast: <breakfast.key>}}]}
  computed_amount:
    tools: store
    ask: ["Order <code> was broken and order <code2> was fine. Refund <share> on the bad one."]
    checks: {calls: [{name: refund_order, arguments: {order: <code>, amount: <share.key>}}]}
  follow_up:
    tools: home
    history: [Dim the lamp to <number> percent., "In which room?"]
    ask: [The <room>., "The <room2>. No, sorry, the <room>."]
    checks: {calls: [{name: dim_lamp, arguments: {room: <room>, percent: <number>}}]}
  second_step:
    tools: store
    ask: Locate order <code>. If it is lost, refund $<number>. If it is only late, refund $<count>.
    call: {name: locate_parcel, arguments: {order: <code>}}
    result: {status: lost}
    checks: {calls: [{name: refund_order, arguments: {order: <code>, amount: <number>}}]}
