"""Status displays, HTML reports, tables, plots and the statistics behind them."""
