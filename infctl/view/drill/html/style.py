"""The report's style sheet, with light and dark themes."""

STYLE = """
:root{--paper:#fff;--ink:#1b1f24;--soft:#5b6570;--line:#e3e7eb;--stream:#4a7fb5;--moved:#6b4fa3;
--pause:#f0a030;--wait:#c9d3dc;--bad:#c62f2f;--good:#23804a;--left:#8a949e;--rate:#4a7fb533}
@media(prefers-color-scheme:dark){:root{--paper:#14171a;--ink:#e8ebee;--soft:#9aa5af;--line:#2d3338;
--stream:#6ba3dc;--moved:#a98be0;--pause:#f2b04d;--wait:#46505a;--bad:#ef6a6a;--good:#55b981;--left:#7d8892;
--rate:#6ba3dc40}}
*{box-sizing:border-box}
body{margin:0;background:var(--paper);color:var(--ink);font:15px/1.5 system-ui,sans-serif}
main{max-width:1040px;margin:0 auto;padding:32px 24px 64px}
h1{font-size:26px;margin:0 0 4px}
h2{font-size:21px;line-height:1.3;margin:0 0 4px}
section{border-top:1px solid var(--line);padding:32px 0 8px;margin-top:32px}
section:first-child{border:0;margin:0;padding-top:0}
a{color:var(--stream)}
.badge{font-size:13px;font-weight:600;padding:2px 9px;border-radius:10px;color:#fff;vertical-align:2px;
white-space:nowrap}
.badge.passed{background:#23804a}.badge.failed{background:#c62f2f}.badge.stopped{background:#8a6100}
h1.bad{color:var(--bad)}
.where{color:var(--soft);margin:0 0 10px}.why{color:var(--bad);font-weight:600}
header .where{margin-bottom:18px}.about{max-width:75ch;margin:0 0 16px}
dl{display:flex;flex-wrap:wrap;gap:12px 36px;margin:0 0 18px}
dt{color:var(--soft);font-size:13px}dd{margin:0;font-size:20px;font-variant-numeric:tabular-nums}
svg{display:block;width:100%;min-width:640px;height:auto;font:11px system-ui,sans-serif}
svg.trend{display:inline-block;width:180px;min-width:0;height:20px;vertical-align:-4px}
.scroll{overflow-x:auto}
.grid{stroke:var(--line)}.tick{fill:var(--soft)}
.name{fill:var(--soft);font-weight:600}.name,.mark{paint-order:stroke;stroke:var(--paper);stroke-width:5px}
.rate{fill:var(--rate);stroke:var(--stream);stroke-width:1}
svg g rect{shape-rendering:crispEdges}
rect.stream{fill:var(--stream)}rect.moved{fill:var(--moved)}rect.pause{fill:var(--pause)}rect.wait{fill:var(--wait)}
rect.bad{fill:var(--bad)}rect.left{fill:var(--left)}
line.fault{stroke:var(--bad);stroke-width:1.5}line.quiet{stroke:var(--soft);stroke-dasharray:2 3}
text.fault{fill:var(--bad);font-weight:600}text.quiet{fill:var(--soft)}
.legend{display:flex;flex-wrap:wrap;gap:4px 18px;color:var(--soft);font-size:13px;margin:8px 0 20px}
.legend i{display:inline-block;width:14px;height:8px;margin-right:6px;border-radius:1px}
i.stream{background:var(--stream)}i.moved{background:var(--moved)}i.pause{background:var(--pause)}
i.wait{background:var(--wait)}i.left{background:var(--left)}i.bad{background:var(--bad)}
ul{list-style:none;margin:0 0 16px;padding:0}
li{padding:5px 0 5px 26px;border-top:1px solid var(--line);position:relative}
li b{font-weight:500}li span{color:var(--soft);margin-left:8px}li p{margin:2px 0;color:var(--bad);font-size:13px}
li:before{position:absolute;left:2px;font-weight:700}
li.ok:before{content:"\\2713";color:var(--good)}li.no:before{content:"\\2717";color:var(--bad)}
li.no b{color:var(--bad)}
summary{cursor:pointer;color:var(--soft);padding:5px 0}summary b{color:var(--good);margin:0 6px 0 2px}
table{border-collapse:collapse;width:100%}
th,td{text-align:left;padding:7px 18px 7px 0;border-bottom:1px solid var(--line)}
th{color:var(--soft);font-size:13px;font-weight:500}.n{text-align:right;font-variant-numeric:tabular-nums}
.earlier{color:var(--soft);font-size:13px}
@media print{section{break-inside:avoid}}
""".replace("\n", "")
