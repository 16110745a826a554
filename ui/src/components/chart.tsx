// An SVG line chart of recent samples.
import type { JSX } from "preact";

export type Series = { name: string; points: (number | null)[] };

type Props = {
  title: string;
  /** The latest value, formatted. */
  latest: string;
  series: Series[];
  /** The number of samples that fill the chart's width. */
  span: number;
  format: (value: number) => string;
};

const [WIDTH, HEIGHT] = [300, 84];

/** Rounds up to 1, 2 or 5 times a power of ten. */
function axisMax(value: number): number {
  const power = 10 ** Math.floor(Math.log10(Math.max(value, 1)));
  return [1, 2, 5, 10].map((step) => step * power).find((step) => step >= value) ?? value;
}

export function Chart({ title, latest, series, span, format }: Props): JSX.Element {
  const values = series.flatMap(({ points }) => points).filter((point) => point !== null);
  const top = axisMax(Math.max(1, ...values));
  const y = (value: number) => HEIGHT - (value / top) * (HEIGHT - 4) - 1;
  return (
    <figure class="chart">
      <figcaption>
        <span>{title}</span>
        <b>{latest}</b>
      </figcaption>
      <div class="plot">
        <svg viewBox={`0 0 ${WIDTH} ${HEIGHT}`} preserveAspectRatio="none" role="img" aria-label={`${title}: ${latest}`}>
          <path class="grid" d={`M0 ${y(top)}H${WIDTH}M0 ${y(top / 2)}H${WIDTH}M0 ${y(0)}H${WIDTH}`} />
          {series.map(({ name, points }, i) => {
            const path = linePath(points, span, y);
            return (
              <g key={name} class={`line line-${i % 5}`}>
                {series.length === 1 && path && <path class="area" d={areaPath(points, span, y)} />}
                <path d={path} />
              </g>
            );
          })}
        </svg>
        <span class="scale" aria-hidden="true">{format(top)}</span>
      </div>
      {series.length > 1 && (
        <p class="legend">{series.map(({ name }, i) => <span class={`line-${i % 5}`}>{name}</span>)}</p>
      )}
    </figure>
  );
}

/** Returns the SVG path of a series. The latest sample is at the right edge, and a null sample leaves a gap. */
function linePath(points: (number | null)[], span: number, y: (value: number) => number): string {
  let path = "";
  let isOpen = false;
  points.forEach((point, i) => {
    if (point === null) {
      isOpen = false;
      return;
    }
    path += `${isOpen ? "L" : "M"}${xPosition(i, points.length, span)} ${y(point).toFixed(1)}`;
    isOpen = true;
  });
  return path;
}

function areaPath(points: (number | null)[], span: number, y: (value: number) => number): string {
  const firstSample = points.findIndex((point) => point !== null);
  const line = linePath(points.map((point) => point ?? 0), span, y);
  return firstSample < 0 ? "" : `${line}L${WIDTH} ${y(0)}L${xPosition(0, points.length, span)} ${y(0)}Z`;
}

function xPosition(i: number, length: number, span: number): string {
  return (WIDTH - ((length - 1 - i) * WIDTH) / (span - 1)).toFixed(1);
}
