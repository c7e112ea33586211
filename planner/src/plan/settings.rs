//! All numbers that describe the model, the hardware and the traffic of a plan. Each has one name, for `--set`, `--sweep`, the hardware
//! file, the formulas and the report.

use std::ops::Index;
use std::str::FromStr;
use std::sync::Arc;

use kvkeep_input::printable;

use super::kv_cache::{EngineLayout, LayerCache};
use super::units::{GIB, Unit, is_bare};

/// Maximum number of nodes, as in a cluster.
pub const MAX_NODES: f64 = 64.0;
/// Maximum number of engines.
pub const MAX_ENGINES: f64 = 4096.0;
/// Upper limit of the settings without one of their own.
const ANY: f64 = 1e19;
/// Lower limit of the settings by which others are divided.
const TINY: f64 = 1e-6;
/// Days of a month in prices.
pub const MONTH_DAYS: f64 = 30.0;

/// The value of a setting that nobody has set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fallback {
    /// This value.
    Value(&'static str),
    /// A value that is found as the text says.
    Derived(&'static str),
}

/// The facts about a setting.
pub struct SettingInfo {
    /// Its name.
    pub name: &'static str,
    /// Its unit.
    pub unit: Unit,
    /// Its smallest and its largest value.
    pub limits: (f64, f64),
    /// The range of real models and hardware. A value beyond it is questioned, unless it is 0.
    pub plausible: (f64, f64),
    /// A value as a user would write it.
    pub example: &'static str,
    /// Its value if it is not set.
    pub fallback: Fallback,
    /// Its meaning, as a sentence.
    pub meaning: &'static str,
}

macro_rules! settings {
    ($($id:ident $name:literal $unit:ident [$min:expr, $max:expr] [$low:expr, $high:expr] $example:literal $fallback:ident($text:literal) $meaning:literal;)+) => {
        /// The name of a number in a [`Setup`].
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Setting {
            $(#[doc = $meaning] $id),+
        }

        impl Setting {
            /// All settings.
            pub const ALL: &[Self] = &[$(Self::$id),+];

            /// Returns its name, unit, limits and meaning.
            pub fn info(self) -> &'static SettingInfo {
                match self {
                    $(Self::$id => &SettingInfo {
                        name: $name,
                        unit: Unit::$unit,
                        limits: ($min, $max),
                        plausible: ($low, $high),
                        example: $example,
                        fallback: Fallback::$fallback($text),
                        meaning: $meaning,
                    }),+
                }
            }
        }
    };
}

// Name, unit, limits, plausible range, example, default, meaning.
settings! {
    TokenBytes "model.token_bytes" Bytes [1.0, 1e9] [1024.0, 2e7] "320KiB" Derived("from --model") "KV cache of one token in all GPUs of an engine, without windows and states.";
    KvBits "model.kv_bits" Count [4.0, 32.0] [4.0, 32.0] "8" Value("16") "Bits of a value in the KV cache of --model. Set 8 for --kv-cache-dtype fp8.";
    CheckpointBytes "model.checkpoint_bytes" Bytes [0.0, 1e15] [1024.0, 1e11] "150MiB" Derived("from --model") "Windows and recurrent states that a hit loads.";
    StoredRatio "model.stored_ratio" Number [TINY, ANY] [0.1, 1000.0] "1.5" Derived("from --model and the workload") "Stored bytes of full blocks, windows and states, as a multiple of model.token_bytes.";
    ActiveParameters "model.active_parameters" Number [1e5, ANY] [1e7, 2e12] "70B" Derived("from --model") "Parameters that compute one token.";
    WeightBytes "model.weight_bytes" Bytes [0.0, 1e15] [1e7, 1e13] "141GB" Derived("from --model") "Memory of the weights.";
    DoublesAt "model.doubles_at" Number [1.0, ANY] [500.0, 1e7] "32000" Derived("from --model") "Length of the context at which a token takes twice as long as the first one.";
    GpuFlops "gpu.flops" Number [1e9, ANY] [1e12, 1e17] "400TFLOPS" Value("400e12") "Operations per second that one GPU reaches in a prefill.";
    GpuMemory "gpu.memory" Bytes [1e6, ANY] [1e9, 2e12] "80GiB" Value("80GiB") "Memory of one GPU.";
    GpuBandwidth "gpu.bandwidth" BytesPerSecond [1.0, ANY] [5e10, 1e14] "3TB/s" Value("3TB/s") "Bandwidth of the memory of one GPU, which limits decoding.";
    GpuLink "gpu.link" BytesPerSecond [1.0, ANY] [1e9, 2e12] "25GB/s" Value("25GB/s") "Bandwidth from the host to one GPU.";
    GpuPrice "gpu.price" Dollars [0.0, 1e9] [0.05, 100.0] "$2.50/h" Value("2.5") "Price of one GPU per hour.";
    EngineGpus "engine.gpus" Count [1.0, 1024.0] [1.0, 128.0] "4" Derived("the smallest power of 2 of which the weights fill at most 60 %") "GPUs of one engine.";
    TensorParallel "engine.tensor_parallel" Count [1.0, 1024.0] [1.0, 128.0] "4" Derived("engine.gpus, and at most 8") "GPUs that divide the heads. Those beyond the number of KV heads store copies.";
    EngineCache "engine.cache" Bytes [0.0, ANY] [1e8, 1e14] "150GiB" Derived("0.9 * engine.gpus * gpu.memory - model.weight_bytes, for MLA divided by engine.tensor_parallel") "Memory for KV cache in all GPUs of one engine, without MLA's copies. The engine's own prefix cache is there.";
    EnginePrefill "engine.prefill" Number [TINY, ANY] [100.0, 1e7] "12000" Derived("engine.gpus * gpu.flops / (2 * model.active_parameters)") "Tokens per second that one engine computes at the start of a prompt.";
    EngineStep "engine.step" Seconds [0.0, 3600.0] [0.0, 0.5] "12ms" Derived("the time to read the active weights") "Time between two tokens of a single short request.";
    EngineBatch "engine.batch" Count [64.0, 1e9] [256.0, 1e6] "8192" Value("8192") "Most tokens in one step: vLLM's --max-num-batched-tokens.";
    EngineClients "engine.clients" Count [0.0, 1024.0] [0.0, 1024.0] "8" Value("0") "Clients of each engine that send a request as soon as they have an answer. 0: requests keep their times.";
    EngineBlock "engine.block" Count [1.0, 65_536.0] [1.0, 8192.0] "16" Derived("16, or the size that vLLM needs for the model") "Tokens of one block of the engine. Each block has a header on NVMe.";
    EngineLoad "engine.load" Share [0.01, 1.0] [0.05, 1.0] "50%" Value("50%") "Largest share of its time that an engine should need for prefill. The rest is for decoding.";
    Engines "engines" Count [1.0, MAX_ENGINES] [1.0, MAX_ENGINES] "4" Derived("enough to stay below engine.load without KVKeep") "Engines that serve the workload.";
    Sticky "routing.sticky" Share [0.0, 1.0] [0.0, 1.0] "90%" Value("100%") "Requests that go to the engine of their session. The others go to a random engine.";
    Nodes "nodes" Count [1.0, MAX_NODES] [1.0, MAX_NODES] "2" Derived("one for 8 GPUs") "Hosts with engines. Each has a KVKeep node.";
    NodePrice "node.price" Dollars [0.0, 1e9] [0.001, 20.0] "$0.10/h" Value("0.1") "Price per hour of the processors that one node uses.";
    GpuTier "gpu_tier" Bytes [0.0, ANY] [1e8, 1e14] "20GiB" Value("0") "Part of engine.cache that KVKeep's tier gpu gets instead of the engine.";
    Dram "dram" Bytes [0.0, ANY] [1e8, 1e14] "256GiB" Derived("the best size of the search") "DRAM tier of one node.";
    DramRead "dram.read" BytesPerSecond [1.0, ANY] [1e8, 2e12] "40GB/s" Value("120GB/s") "Bandwidth at which one node serves its DRAM. It checksums each byte, so each 10 GB/s need about one core.";
    DramLatency "dram.latency" Seconds [0.0, 3600.0] [0.0, 0.05] "1ms" Value("1ms") "Time for a lookup and the start of a get.";
    DramPrice "dram.price" Dollars [0.0, 1e9] [0.01, 20.0] "$0.50/GiB/month" Value("0.5") "Price of one GiB of DRAM per month.";
    Nvme "nvme" Bytes [0.0, ANY] [1e8, 1e16] "7.68TB" Derived("the best size of the search") "NVMe tier of one node. 0: there is none.";
    NvmeRead "nvme.read" BytesPerSecond [1.0, ANY] [5e7, 5e11] "7GB/s" Value("12GB/s") "Read bandwidth of all disks of one node.";
    NvmeWrite "nvme.write" BytesPerSecond [1.0, ANY] [5e7, 5e11] "3GB/s" Value("6GB/s") "Write bandwidth of all disks of one node.";
    NvmeLatency "nvme.latency" Seconds [0.0, 3600.0] [0.0, 0.05] "1ms" Value("1ms") "Further time until a get from NVMe starts.";
    NvmePrice "nvme.price" Dollars [0.0, 1e9] [0.0005, 1.0] "$0.015/GiB/month" Value("0.015") "Price of one GiB of NVMe per month, if the disk lasts as long as its warranty.";
    NvmeEndurance "nvme.endurance" Number [TINY, ANY] [0.05, 100.0] "3" Value("3") "Drive writes per day that the warranty allows.";
    PromoteAtUse "nvme.promote_at_use" Count [0.0, 1e9] [0.0, 100.0] "3" Value("3") "A block on NVMe also gets into DRAM when it was used this many times, as in the settings of a node.";
    CodecRatio "codec.ratio" Number [1.0, 100.0] [1.0, 8.0] "1.38" Value("1") "Factor by which blocks are smaller on NVMe. If the server compresses, it is about 1.38 for bf16, or 1.9 for near blocks. fp16 and fp8 have 1.";
    LinkRate "link.rate" BytesPerSecond [1.0, ANY] [1e8, 1e12] "100Gbit/s" Value("100Gbit/s") "Bandwidth of the network of one node.";
    LinkLatency "link.latency" Seconds [0.0, 3600.0] [0.0, 0.05] "1ms" Value("1ms") "Further time until a get from another node starts.";
    OffloadingDram "offloading.dram" Bytes [0.0, ANY] [1e8, 1e14] "256GiB" Derived("the best of the sizes that are tried for dram") "DRAM that the engines of one host divide among them if they use vLLM's own offloading instead of KVKeep.";
    GrowthSessions "growth.sessions" Number [0.01, 16.0] [0.01, 16.0] "2" Value("1") "Factor for the number of sessions in the workload.";
    GrowthContext "growth.context" Number [0.1, 16.0] [0.1, 16.0] "2" Value("1") "Factor for the length of all prompts.";
    Warmup "warmup" Share [0.0, 0.9] [0.0, 0.9] "10%" Value("0%") "First requests that only fill the caches and do not count.";
}

impl Setting {
    /// Returns its name.
    pub fn name(self) -> &'static str {
        self.info().name
    }

    /// Parses a value.
    ///
    /// # Errors
    /// The text is not a value of its unit, is ambiguous, or is beyond the limits.
    pub fn parse(self, text: &str) -> Result<f64, String> {
        let SettingInfo { name, unit, limits: (min, max), plausible: (low, high), example, .. } = self.info();
        let (text, shown) = (text.trim(), printable(text.trim()));
        let value = if *unit == Unit::Dollars { self.parse_price(text) } else { unit.parse(text) };
        let value = value.map_err(|why| format!("{name}: {why}"))?;
        let lacks_unit = is_bare(text)
            && match unit {
                Unit::Bytes | Unit::BytesPerSecond => value > 0.0 && value < *low,
                Unit::Seconds => value > *high,
                _ => [Self::ActiveParameters, Self::GpuFlops].contains(&self) && value < *min,
            };
        // Networks are sold in bits, but a single letter means bytes everywhere else.
        let amount = text.split('/').next().unwrap_or_default().trim_end();
        let is_ambiguous = self == Self::LinkRate && amount.ends_with(|c: char| "kmgtKMGT".contains(c));
        let is_ambiguous = is_ambiguous && is_bare(&amount[..amount.len() - 1]);
        match value {
            _ if is_ambiguous => {
                let amount = amount.to_uppercase();
                Err(format!("{name}: `{shown}` is ambiguous; write {amount}bit/s for bits or {amount}B/s for bytes"))
            }
            _ if lacks_unit => Err(format!("{name}: `{shown}` is not plausible as it is; add a unit, as in {example}")),
            _ if value < *min => Err(format!("{name} must be at least {}, and is {shown}", unit.show(*min))),
            _ if value > *max => Err(format!("{name} must be at most {}, and is {shown}", unit.show(*max))),
            _ => Ok(value),
        }
    }

    /// Parses a price that may say what it is for, as in `$1800/month` or `$80 per TB-month`, and converts it to the setting's unit.
    fn parse_price(self, text: &str) -> Result<f64, String> {
        let lower = text.to_lowercase().replace(" per ", "/");
        let (amount, per) = lower.split_once('/').unwrap_or((&lower, ""));
        let refuse = || {
            format!("`{}` is not a price for this setting; write for example {}", printable(text), self.info().example)
        };
        let (mut hours, mut bytes) = (None, None);
        for word in per.split(['/', '-', ' ']).filter(|word| !["", "gpu", "node"].contains(word)) {
            match word {
                "h" | "hr" | "hour" => hours = Some(1.0),
                "d" | "day" => hours = Some(24.0),
                "mo" | "month" => hours = Some(24.0 * MONTH_DAYS),
                "yr" | "year" => hours = Some(24.0 * 365.0),
                "gb" | "gib" | "tb" | "tib" => bytes = Some(Unit::Bytes.parse(&format!("1{word}"))?),
                _ => return Err(refuse()),
            }
        }
        let factor = match ([Self::DramPrice, Self::NvmePrice].contains(&self), hours, bytes) {
            (_, None, None) => 1.0,
            (true, Some(hours), bytes) => 24.0 * MONTH_DAYS / hours * (GIB / bytes.unwrap_or(GIB)),
            (false, Some(hours), None) => 1.0 / hours,
            // A price per size alone could be that of a purchase.
            _ => return Err(refuse()),
        };
        Ok(Unit::Dollars.parse(amount)? * factor)
    }

    /// Returns a warning if a value is beyond the plausible range.
    pub fn doubt(self, value: f64) -> Option<String> {
        let SettingInfo { name, unit, plausible: (low, high), .. } = self.info();
        (value != 0.0 && !(*low..=*high).contains(&value)).then(|| {
            let [value, low, high] = [value, *low, *high].map(|value| unit.show(value));
            format!("{name} is {value}, whereas {low} to {high} is usual. Check its unit.")
        })
    }
}

impl FromStr for Setting {
    type Err = String;

    fn from_str(written: &str) -> Result<Self, String> {
        let name = written.trim().to_lowercase().replace('-', "_");
        // TOML cannot have a value `dram` and a table `dram`, so the size of a tier is `size` in its table. The server calls it `bytes`.
        let name = name.strip_suffix(".size").or(name.strip_suffix(".bytes")).unwrap_or(&name);
        Self::ALL.iter().copied().find(|setting| setting.name() == name).ok_or_else(|| {
            let similarities = Self::ALL.iter().map(|other| (other.name(), strsim::jaro_winkler(name, other.name())));
            let hint = match similarities.max_by(|a, b| a.1.total_cmp(&b.1)) {
                _ if name == "model" || name == "model.name" => "Name the model with --model. ".to_owned(),
                Some((similar, 0.8..)) => format!("The most similar one is {similar}. "),
                _ => String::new(),
            };
            format!("there is no setting `{}`. {hint}`kvkeep plan --list` shows all", printable(written.trim()))
        })
    }
}

/// The value of `--set`: `NAME=VALUE`.
#[derive(Clone, Copy, Debug)]
pub struct Assignment(pub Setting, pub f64);

impl FromStr for Assignment {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, value) = text.split_once('=').ok_or("write NAME=VALUE, such as dram=256G")?;
        let setting: Setting = name.parse()?;
        Ok(Self(setting, setting.parse(value)?))
    }
}

/// Values of settings, each with the place where it comes from.
#[derive(Clone, Debug, PartialEq)]
pub struct Setup {
    values: Vec<Option<(f64, String)>>,
    /// The caches of the layers, if a model is named.
    pub caches: Arc<[LayerCache]>,
}

impl Default for Setup {
    /// Returns the settings that have a default value.
    fn default() -> Self {
        let value = |setting: &Setting| match setting.info().fallback {
            Fallback::Value(text) => Some((setting.parse(text).expect("defaults are valid"), "default".to_owned())),
            Fallback::Derived(_) => None,
        };
        Self { values: Setting::ALL.iter().map(value).collect(), caches: Arc::default() }
    }
}

impl Index<Setting> for Setup {
    type Output = f64;

    fn index(&self, setting: Setting) -> &f64 {
        &self.values[setting as usize]
            .as_ref()
            .unwrap_or_else(|| panic!("{} is used before it is derived", setting.name()))
            .0
    }
}

impl Setup {
    /// Whether a setting has a value.
    pub fn has(&self, setting: Setting) -> bool {
        self.values[setting as usize].is_some()
    }

    /// Returns where the value of a setting comes from.
    pub fn origin(&self, setting: Setting) -> &str {
        self.values[setting as usize].as_ref().map_or("", |(_, origin)| origin)
    }

    /// Sets a value.
    pub fn set(&mut self, setting: Setting, value: f64, origin: &str) {
        self.values[setting as usize] = Some((value, origin.to_owned()));
    }

    /// Sets several values.
    pub fn set_all(&mut self, assignments: &[Assignment], origin: &str) {
        assignments.iter().for_each(|Assignment(setting, value)| self.set(*setting, *value, origin));
    }

    /// Returns a copy with another value, within the limits of the setting.
    #[must_use]
    pub fn with(&self, setting: Setting, value: f64) -> Self {
        let (mut changed, (min, max)) = (self.clone(), setting.info().limits);
        changed.set(setting, value.clamp(min, max), "varied");
        changed
    }

    /// Sets a derived value, unless the setting has one.
    pub fn derive(&mut self, setting: Setting, value: impl FnOnce(&Self) -> f64) {
        if let (false, Fallback::Derived(how)) = (self.has(setting), setting.info().fallback) {
            self.set(setting, value(self), how);
        }
    }

    /// Returns the KV cache of an engine.
    pub fn layout(&self) -> EngineLayout {
        let block = self.has(Setting::EngineBlock).then(|| self[Setting::EngineBlock]);
        EngineLayout::new(&self.caches, self[Setting::KvBits], self[Setting::TensorParallel], block)
    }

    /// Returns the bytes that a cache holds for a token, with its share of the windows and states.
    pub fn cached_bytes(&self) -> f64 {
        self[Setting::TokenBytes] * self[Setting::StoredRatio]
    }

    /// Returns the same engines without KVKeep.
    #[must_use]
    pub fn without_store(&self) -> Self {
        self.with(Setting::Dram, 0.0).with(Setting::Nvme, 0.0).with(Setting::GpuTier, 0.0).with(Setting::Nodes, 1.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_read_as_people_write_them() {
        for (name, texts, expected) in [
            ("link.rate", &["100Gb/s", "100 Gbps", "100GbE", "100Gbit", "12.5GB/s", "12.5e9"][..], 12.5e9),
            ("nvme.read", &["7GB/s", "7000 MB/s", "56Gb/s", "7e+9"], 7e9),
            ("dram.read", &["4G/s", "4G", "4GiB/s"], 4.0 * GIB),
            (" DRAM.size ", &["64G", "64 GiB", "64Gi", "68719476736"], 64.0 * GIB),
            ("nvme.bytes", &["7.68TB", "7680 GB"], 7.68e12),
            ("model.token-bytes", &["320KiB", "320K", "327680"], 327_680.0),
            ("model.active_parameters", &["70B", "70b", "70 billion", "70e9", "70,000,000,000", "70B params"], 70e9),
            ("gpu.flops", &["400T", "400 TFLOPS", "400 TFLOP/s", "0.4 PFLOPS"], 400e12),
            ("engine.prefill", &["12k", "12 000", "12_000", "12,000.0", "12000 tokens/s"], 12_000.0),
            ("gpu.price", &["3", "$3", "3 USD", "3€", "$3.00/h", "$3 per GPU-hour", "$2160/month"], 3.0),
            ("dram.price", &["0.5", "$0.50/GiB/month", "$512 per TiB-month"], 0.5),
            ("routing.sticky", &["60%", "60 %", "60 percent", "0.6"], 0.6),
            ("dram.latency", &["500us", "500 µs", "0.5ms", "0.0005"], 0.0005),
            ("codec.ratio", &["1.38", "1.38x"], 1.38),
            ("engine.gpus", &["4", "4.0", "4 GPUs"], 4.0),
        ] {
            for text in texts {
                let Assignment(setting, value) = format!("{name}= {text} ").parse().unwrap();
                assert!((value / expected - 1.0).abs() < 1e-12, "{name}={text}: {value}");
                assert_eq!(setting.doubt(value), None);
            }
        }
    }

    #[test]
    fn an_ambiguous_value_is_refused_with_its_remedy() {
        for (assignment, remedy) in [
            ("link.rate=100G", "100Gbit/s for bits or 100GB/s for bytes"),
            ("link.rate=25g/s", "25Gbit/s for bits or 25GB/s for bytes"),
            ("link.rate=100", "add a unit, as in 100Gbit/s"),
            ("nvme.read=7000", "add a unit, as in 7GB/s"),
            ("model.active_parameters=70", "add a unit, as in 70B"),
            ("model.weight_bytes=141", "add a unit, as in 141GB"),
            ("model.token_bytes=320", "add a unit, as in 320KiB"),
            ("gpu.memory=81920", "add a unit, as in 80GiB"),
            ("gpu.flops=989", "add a unit, as in 400TFLOPS"),
            ("link.latency=1", "add a unit, as in 1ms"),
            ("routing.sticky=60", "60% or 0.6"),
            ("engine.prefill=12,000", "thousands without a separator"),
            ("gpu.price=2,50", "a fraction with a point"),
            ("nvme.price=$80/TB", "for example $0.015/GiB/month"),
            ("gpu.price=3/GB/h", "for example $2.50/h"),
            ("model=qwen3-8b", "--model"),
            ("colour\x1b=1", "`colour\\u{1b}`. `kvkeep plan --list`"),
        ] {
            let error = assignment.parse::<Assignment>().unwrap_err();
            assert!(error.contains(remedy), "{assignment}: {error}");
        }
    }

    #[test]
    fn an_unusual_value_with_a_unit_is_questioned_and_the_examples_are_not() {
        let doubt = |setting: Setting, text| setting.doubt(setting.parse(text).unwrap());
        assert!(doubt(Setting::NvmeRead, "7MB/s").unwrap().starts_with("nvme.read is 7 MB/s, whereas 50 MB/s to"));
        assert!(doubt(Setting::GpuPrice, "30000").is_some());
        for setting in Setting::ALL {
            assert_eq!(doubt(*setting, setting.info().example), None);
        }
    }
}
