// Saves a screenshot of every screen in every scenario, theme and width, and checks each page as the tests do.
//
//   node screenshots.js [PATTERN]     only the files whose names match, such as 'broken-.*-dark-360'
import { join } from 'node:path';
import { assertAccessible, launch, open, settled, THEMES, WIDTHS } from './browser.js';
import { Mock } from './mock.js';
import { SCENARIOS, SCREENS } from './scenarios.js';

const pattern = new RegExp(process.argv[2] ?? '');
const browser = await launch();
for (const [scenario, data] of Object.entries(SCENARIOS)) {
  const mock = await new Mock(data()).start();
  const paths = scenario === 'anonymous' ? [''] : SCREENS.map((screen) => `#/${screen}`);
  for (const path of scenario === 'healthy' ? [...paths, 'docs'] : paths) {
    const screen = path.replace('#/', '').replace(/\W+/g, '-') || 'login';
    const shots = THEMES.flatMap((theme) =>
      WIDTHS.map((width) => ({ theme, width, name: `${scenario}-${screen}-${theme}-${width}` })),
    );
    const wanted = shots.filter(({ name }) => pattern.test(name));
    if (!wanted.length) continue;
    const page = await open(browser, mock.url + path);
    for (const { theme, width, name } of wanted) {
      await page.emulateMedia({ colorScheme: theme });
      await page.setViewportSize({ width, height: path === 'docs' ? 1400 : 800 });
      await settled(page);
      await page.screenshot({ path: join(import.meta.dirname, `screenshots/${name}.png`), fullPage: path !== 'docs' });
      await assertAccessible(page, name).catch((error) => {
        console.error(error.message);
        process.exitCode = 1;
      });
    }
    await page.close();
  }
  mock.stop();
}
await browser.close();
